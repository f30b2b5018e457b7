"""A compute keeps over a restart what a stock Postgres keeps: the same statements on both, and the same answers afterwards."""

import asyncio
import dataclasses
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Protocol

import pytest

from neon_services.compute.datadir.clean_stop import wal_behind_clean_stop
from neon_services.compute.datadir.datadir import BASE_DIRECTORY, CONTROL_FILE, DataDirectory
from neon_services.ground.lsn import WAL_SEGMENT_SIZE, Lsn, parse_lsn, segment_file_name, segment_number
from neon_services.wal.control_data import ControlFile, DBState
from tests.oracles.history.pages import fullbackup, members
from tests.support.cluster import Cluster, Compute, make_directory, wait_until
from tests.support.compute_fixture import Database

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.quick]

SETTINGS = {"autovacuum": "off", "max_wal_size": "1GB"}


class Server(Protocol):
    """What both have."""

    def query(self, sql: str) -> list[tuple[Any, ...]]: ...


class Stock(Database):
    """An ordinary server on its own files."""

    def __init__(self, base: Path) -> None:
        super().__init__(base / "stock")
        self.initdb()
        self.configure(listen_addresses="", fsync="off", **SETTINGS)
        self.start()


@pytest.fixture(scope="module")
def stock(cluster: Cluster) -> Iterator[Stock]:
    server = Stock(cluster.base)
    yield server
    server.stop("immediate")


@pytest.fixture(scope="module")
def compute(cluster: Cluster) -> Compute:
    made = cluster.make_compute(**SETTINGS)
    made.start()
    return made


def restart(server: Stock | Compute) -> None:
    """A clean stop and a start; of a compute nothing local remains."""
    if isinstance(server, Stock):
        server.stop()
    else:
        assert server.process.stop(60) == 0, server.process.tail()
        server.wipe()
    server.start()


def both(stock: Stock, compute: Compute, sql: str) -> list[tuple[Any, ...]]:
    """Run a statement on both; the answer, which must be the same."""
    expected = stock.query(sql)
    assert compute.query(sql) == expected, sql
    return expected


def test_a_stock_server_replays_what_a_stop_adds(cluster: Cluster) -> None:
    """As in recovery from an archive: unlogged tables are empty, everything else is there."""
    base = cluster.base / "replay"
    make_directory(base)
    server = Stock(base)
    server.query("create table logged as select generate_series(1, 1000) g")
    server.query("create unlogged table unlogged as select generate_series(1, 1000) g")
    server.query("delete from logged where g > 500")
    server.query("vacuum logged")
    server.stop()
    path = server.pgdata / CONTROL_FILE
    control = ControlFile.parse(path.read_bytes())
    (server.pgdata / BASE_DIRECTORY).symlink_to("base")  # where computes have it
    directory = DataDirectory(server.pgdata, Lsn(8), control.checkpoint_lsn, 1, server.major, 0, 0, ())
    clock_was_set_back = dataclasses.replace(directory, built_ns=path.stat().st_mtime_ns + 1)
    assert list(wal_behind_clean_stop(clock_was_set_back)) == list(wal_behind_clean_stop(directory))
    for lsn, content in wal_behind_clean_stop(directory):
        with (server.pgdata / "pg_wal" / segment_file_name(segment_number(lsn))).open("r+b") as file:
            file.seek(lsn % WAL_SEGMENT_SIZE)
            file.write(content)
        end_lsn = lsn + len(content)
    path.write_bytes(dataclasses.replace(control, state=DBState.IN_PRODUCTION).to_bytes())
    server.start()
    assert parse_lsn(re.findall(r"redo done at (\S+)", server.log_text())[-1]) >> 16 == end_lsn >> 16
    assert server.query("select count(*) from logged") == [(500,)]
    assert server.query("select count(*) from unlogged") == [(0,)]
    server.stop()


def restart_both(stock: Stock, compute: Compute) -> None:
    restart(stock)
    restart(compute)


def crash_both(stock: Stock, compute: Compute) -> None:
    """kill -9 of everything, once the quorum has what there is."""
    compute.query("create table if not exists last_commit ()")
    stock.kill()
    compute.kill_everything()
    compute.wipe()
    stock.start()
    compute.start()


def test_counters_go_on_exactly_and_subtransactions_keep_their_rows(stock: Stock, compute: Compute) -> None:
    both(stock, compute, "create unlogged table by_subtransactions (i int)")
    block = "begin insert into by_subtransactions values (i); exception when others then raise; end"
    both(stock, compute, f"do $$ begin for i in 1..1100 loop {block}; end loop; end $$")
    counters = "select next_xid, next_multixact_id, next_multi_offset from pg_control_checkpoint()"
    for server in (stock, compute):
        server.query("checkpoint")
        before = server.query(counters)
        ((oid,),) = server.query("select lo_create(0)")
        server.query("checkpoint")
        assert (after := server.query(counters)) != before
        restart(server)
        assert server.query(counters) == after
        assert server.query("select lo_create(0)") == [(oid + 1,)]
    assert both(stock, compute, "select count(*) from by_subtransactions") == [(1100,)]


def test_sequences_go_on(stock: Stock, compute: Compute) -> None:
    both(stock, compute, "create sequence s; create sequence cached cache 5 increment by -3; create sequence unused")
    both(stock, compute, "create table with_serial (id serial, v int)")
    for expected in (1, 3):
        assert both(stock, compute, "select nextval('s')") == [(expected,)]
        both(stock, compute, "select nextval('s'), nextval('cached')")
        both(stock, compute, "insert into with_serial (v) values (1) returning id")
        restart_both(stock, compute)
        for name in ("s", "cached", "unused"):
            both(stock, compute, f"select last_value, is_called from {name}")
    both(stock, compute, "select setval('s', 1000)")
    restart_both(stock, compute)
    assert both(stock, compute, "select nextval('s')") == [(1001,)]


def test_free_space_is_used_again(stock: Stock, compute: Compute) -> None:
    """A table that is emptied by half and filled again, with a restart in between, does not grow more than on stock."""
    fill = "insert into spacious select g, repeat('x', 400) from generate_series(1, 20000) g"
    both(stock, compute, f"create table spacious (id int, filler text); {fill}")
    before = both(stock, compute, "select pg_relation_size('spacious') / 8192")[0][0]
    for _ in range(2):
        both(stock, compute, "delete from spacious where id % 2 = 0")
        both(stock, compute, "vacuum spacious")
        restart_both(stock, compute)
        both(stock, compute, fill.replace("(1, 20000)", "(2, 20000, 2)"))
        sizes = [server.query("select pg_relation_size('spacious') / 8192")[0][0] for server in (stock, compute)]
        assert sizes[1] <= sizes[0] * 1.01 and sizes[0] < before * 1.1, f"pages on stock and compute: {sizes}"


def test_statistics_are_kept(stock: Stock, compute: Compute) -> None:
    both(stock, compute, "create table counted (id int); insert into counted select generate_series(1, 1000)")
    both(stock, compute, "delete from counted where id % 2 = 0")
    restart_both(stock, compute)
    assert both(stock, compute, COUNTED) == [(1000, 500, 500, 500)]


def test_statistics_of_many_tables_are_kept_in_little_wal(stock: Stock, compute: Compute) -> None:
    for first in range(0, 2000, 200):
        both(stock, compute, ";".join(f"create table many_{n} as select {n}" for n in range(first, first + 200)))
    restart_both(stock, compute)
    before = compute.query("select pg_current_wal_flush_lsn()::text")[0][0]
    restart_both(stock, compute)
    assert both(stock, compute, "select sum(n_tup_ins) from pg_stat_user_tables where relname like 'many%'") == [(2000,)]
    stock.stop()
    written = (stock.pgdata / "pg_stat/pgstat.stat").read_bytes()
    stock.start()
    assert compute.query(f"select pg_current_wal_flush_lsn() - '{before}'")[0][0] < len(written) / 2

    assert compute.process.stop(60) == 0
    exported = members(asyncio.run(fullbackup(compute.cluster, compute.timeline, max(compute.cluster.flush_lsns()))))
    compute.start()
    assert exported["pg_stat/pgstat.stat"][:4] == written[:4], "a stock server reads them only as they were written"


UNLOGGED = (
    "create unlogged table cache (id int primary key, spot point, body text);"
    "create index cache_spot on cache using gist (spot);"
    "create unlogged sequence cached_ids;"
    "insert into cache select nextval('cached_ids'), point(g, g), repeat(md5(g::text), 1 + g % 200) "
    "from generate_series(1, 1000) g"
)
COUNTED = "select n_tup_ins, n_tup_del, n_live_tup, n_dead_tup from pg_stat_user_tables where relname = 'counted'"
IN_CACHE = "select count(*), sum(length(body)), max(id) from cache"
BY_INDEX = "set enable_seqscan = off; select count(*) from cache where spot <@ box '(10,10),(500,500)'"


def test_unlogged_tables_are_kept(stock: Stock, compute: Compute) -> None:
    """With their indexes and long values; what was changed later and truncated, too."""
    both(stock, compute, UNLOGGED)
    both(stock, compute, "vacuum cache")
    for change in (
        "select 1",
        "delete from cache where id > 300",
        "truncate cache",
        "insert into cache select g, point(g, g), 'x' from generate_series(1, 600) g",
    ):
        both(stock, compute, change)
        restart_both(stock, compute)
        both(stock, compute, IN_CACHE)
        both(stock, compute, BY_INDEX)
        both(stock, compute, "select nextval('cached_ids')")
    both(stock, compute, "create extension if not exists amcheck; select bt_index_check('cache_pkey', true)")


@pytest.mark.parametrize("rows", [9000, pytest.param(140_000, marks=pytest.mark.long)], ids=["70 MiB", "two segments"])
def test_unlogged_tables_of_any_size_are_kept(compute: Compute, rows: int) -> None:
    compute.query("create unlogged table large (id int primary key, v text); alter table large alter v set storage plain")
    compute.query(f"insert into large select g, repeat(md5(g::text), 130) from generate_series(1, {rows}) g")
    restart(compute)
    assert compute.query("select count(*) from large where v = repeat(md5(id::text), 130)") == [(rows,)]
    assert compute.query(f"select id from large where id = {rows}") == [(rows,)]
    assert compute.query("select n_tup_ins from pg_stat_user_tables where relname = 'large'") == [(rows,)]
    compute.query("drop table large")


def test_alter_system_is_kept(stock: Stock, compute: Compute) -> None:
    changes = (
        "work_mem = '7MB'",
        "application_name = 'it''s a \\ test'",
        "log_line_prefix = 'Å'",
        "shared_preload_libraries = pg_stat_statements, pg_prewarm",
    )
    for change in changes:
        for server in (stock, compute):
            server.query(f"alter system set {change}")
    restart_both(stock, compute)
    both(
        stock,
        compute,
        "select setting from pg_settings where name in ('work_mem', 'application_name', 'log_line_prefix') order by name",
    )
    both(stock, compute, "create extension pg_stat_statements")
    both(stock, compute, "select lower('kept') as kept")
    restart_both(stock, compute)
    assert both(stock, compute, "select calls from pg_stat_statements where query = 'select lower($1) as kept'") == [(1,)]
    ours = "select query from pg_stat_statements where query like '%rolpassword%' and query not like '%pg_stat_statements%'"
    assert compute.query(ours) == [], "compute_ctl's statements are nobody's business: they set passwords"
    for log in (stock.log_text, lambda: compute.process.tail(200)):
        wait_until(lambda log=log: "autoprewarm successfully prewarmed" in log(), "the blocks that were in memory", 60)


def test_after_a_crash_it_is_as_after_a_crash(stock: Stock, compute: Compute) -> None:
    """What the last clean stop has saved does not come back when it is not the last that happened."""
    both(stock, compute, "create sequence numbers; create unlogged table volatile (id int primary key, v text)")
    both(stock, compute, "insert into volatile values (1, 'before the clean stop')")
    both(stock, compute, "create table counted_once (id int); insert into counted_once values (1)")
    both(stock, compute, "alter system set work_mem = '9MB'")
    assert both(stock, compute, "select nextval('numbers')") == [(1,)]
    restart_both(stock, compute)
    assert both(stock, compute, "select * from volatile") == [(1, "before the clean stop")]
    assert both(stock, compute, "select nextval('numbers') from generate_series(1, 10)")[-1] == (11,)
    both(stock, compute, "alter system set work_mem = '11MB'")
    crash_both(stock, compute)
    both(stock, compute, "select * from volatile")
    both(stock, compute, COUNTED.replace("counted", "counted_once"))
    assert both(stock, compute, "show work_mem") == [("11MB",)]
    for server in (stock, compute):
        assert server.query("select nextval('numbers')")[0][0] > 11, "a number was given out twice"
    both(stock, compute, "insert into volatile values (1, 'after the crash')")


def test_a_start_makes_what_was_saved_void(compute: Compute) -> None:
    """Also when the compute is killed before it has written anything: unlogged tables may have been changed by then."""
    compute.query("create unlogged table seen (id int); insert into seen values (1)")
    restart(compute)
    compute.kill_everything()
    compute.wipe()
    compute.start()
    assert compute.query("select * from seen") == []


def test_settings_that_stop_the_server_do_not_stop_the_compute(compute: Compute, monkeypatch: pytest.MonkeyPatch) -> None:
    """It starts without the faulty one, and what parts a compute from its storage is never taken over."""
    monkeypatch.setenv("PGOPTIONS", "-c session_preload_libraries=")  # as on stock, that is the way in
    compute.query("create unlogged table survivor (id int); insert into survivor values (1)")
    for setting in (
        *("wal_level = minimal", "max_wal_senders = 0", "neon.pageserver_connstring = 'host=127.0.0.1 port=1'", "port = 1"),
        *("hba_file = '/dev/null'", "unix_socket_permissions = 0", "default_transaction_read_only = on", "work_mem = '13MB'"),
        "session_preload_libraries = 'no_such_library'",
    ):
        compute.query(f"alter system set {setting}")
    restart(compute)
    assert compute.query("show work_mem") == [("13MB",)]
    compute.query("alter system set shared_preload_libraries = 'no_such_library'")
    restart(compute)
    assert "Postgres runs without what ALTER SYSTEM has set for shared_preload_libraries\n" in compute.process.tail(200)
    assert compute.query("show work_mem") == [("13MB",)]
    compute.query("alter system set timezone = 'Asia/Tokyo'")
    compute.query("alter system set ssl = on")  # a second fault, because there is no certificate
    restart(compute)
    assert compute.query("select current_setting('timezone'), current_setting('ssl')") == [("Asia/Tokyo", "off")]
    assert compute.query("select * from survivor") == [(1,)]
    compute.query("alter system reset all")
    restart(compute)
    assert compute.query("select count(*) from pg_file_settings where sourcefile like '%auto.conf'") == [(0,)]
