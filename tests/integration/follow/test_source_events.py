"""Restarts and failovers of the source, and what cannot be followed."""

import shutil
import subprocess

import pytest

from tests.harness.waiting import wait_until
from tests.support.failover_support import metric
from tests.support.follow_support import Refusal

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]

CUSTOM_RMGR = """
#include "postgres.h"
#include "access/xlog_internal.h"
#include "access/xloginsert.h"
#include "fmgr.h"
PG_MODULE_MAGIC;
static void redo(XLogReaderState *record) {}
static RmgrData rmgr = {.rm_name = "custom", .rm_redo = redo};
PGDLLEXPORT void _PG_init(void) { RegisterCustomRmgr(128, &rmgr); }
PG_FUNCTION_INFO_V1(emit);
Datum emit(PG_FUNCTION_ARGS) { XLogBeginInsert(); XLogRegisterData("data", 4); XLogInsert(128, 0); PG_RETURN_VOID(); }
"""


def add(server, note):
    server.sql(f"insert into orders (note) values ('{note}')")


def test_restarts_and_crashes_of_the_source(sources, follow):
    source = sources.primary()
    project = follow(source)
    for mode in ("fast", "immediate"):
        add(source, mode)
        source.stop(mode)
        project.wait_for("waiting", "source")
        source.start()
        add(source, f"after {mode}")
        project.wait_for()
    project.assert_equals(source)


def test_a_branch_says_that_it_may_lack_commits(sources, follow):
    source = sources.primary()
    project = follow(source)
    project.wait_first_time(source)
    add(source, "arrived")
    assert project.notes() == ["first", "arrived"]
    source.stop("immediate")
    project.wait_for("waiting", "cannot connect")
    source.start("-h ''")
    add(source, "unseen")
    made = project.api("POST", f"{project.path}/branches", {})
    assert "may lack the source's commits after" in made["operations"][0]["warning"]
    status, message = project.refused("POST", f"{project.path}/branches", {"branch": {"parent_timestamp": source.clock()}})
    assert status == 422 and "have arrived only up to" in message


def test_it_is_never_a_synchronous_standby(sources, follow):
    source = sources.primary()
    project = follow(source)
    standby = sources.standby(source)
    source.sql("alter system set synchronous_standby_names = '*'", "select pg_reload_conf()")
    states = "select application_name, sync_state from pg_stat_replication order by 1"
    wait_until(lambda: source.sql(states) == [("neon_follow", "async"), ("walreceiver", "sync")], "the standby")
    add(source, "second")
    standby.stop()
    wait_until(lambda: source.sql(states) == [("neon_follow", "async")], "only the follower")
    assert project.notes() == ["first", "second"]


def test_a_standby_on_a_later_timeline(sources, follow):
    first = sources.primary()
    second = sources.standby(first)
    second.promote()
    first.stop()
    third = sources.standby(second)
    project = follow(third)
    add(second, "second")
    third.wait_for(second)
    project.assert_equals(third)
    with project.short_branch() as branch:
        project.sql("insert into orders (note) values ('here')", branch=branch)
        replica = project.endpoint(branch)["host"].replace(project.endpoint(branch)["id"], project.add_replica(branch))
        assert project.query(
            "select count(*) from orders", uri=f"{project.conninfo('postgres', branch, 'shop')} host={replica}"
        ) == [(3,)]
    second.stop()
    project.cut_over()
    assert project.sql("select note from orders order by id") == [("first",), ("second",)]


def test_failover_of_the_source(sources, follow):
    old = sources.primary()
    new = sources.standby(old)
    project = follow(new, old)
    wait_until(lambda: old.slots() == new.slots() == [project.status()["slot"]], "a slot on both hosts")
    add(old, "before")
    new.wait_for(old)
    project.wait_first_time(old)
    before = old.clock()
    old.stop("immediate")
    new.promote()
    add(new, "after")
    wait_until(lambda: project.notes() == ["first", "before", "after"], "the new primary's commit")
    project.wait_for().assert_equals(new)
    assert project.notes(parent_timestamp=before) == ["first", "before"]
    old.start()  # a former primary that has not heard of the failover
    add(old, "split brain")
    add(new, "later")
    assert project.notes() == ["first", "before", "after", "later"]


def test_failover_to_a_standby_that_lagged(whole, sources, follow):
    old = sources.primary()
    new = sources.standby(old)
    project = follow(old, new)
    new.stop()
    add(old, "lost there")
    assert project.notes() == ["first", "lost there"]
    old.stop("immediate")
    new.start()
    new.promote()
    new.sql("insert into orders (note) select 'other' from generate_series(1, 1000)")
    project.wait_for("stopped", "has diverged")
    assert project.notes() == ["first", "lost there"]
    wait_until(lambda: new.slots() == [], "the slot to be dropped")
    assert metric(f"{whole.control.url}/metrics", "control_plane_follow_stopped") == 1
    assert "has diverged" in str(whole.control.operate("GET", "/diagnosis"))


def test_a_source_that_was_restored_from_a_snapshot(sources, follow):
    source = sources.primary()
    project = follow(source)
    source.stop()
    snapshot = source.pgdata.with_name("snapshot")
    subprocess.run(["cp", "-a", source.pgdata, snapshot], check=True)
    source.start()
    add(source, "undone")
    wait_until(lambda: project.notes() == ["first", "undone"], "the commit")
    source.stop("immediate")
    shutil.rmtree(source.pgdata)
    snapshot.rename(source.pgdata)
    source.start("-h ''")
    source.sql("insert into orders (note) select 'other' from generate_series(1, 1000)")
    source.stop()
    source.start()
    project.wait_for("stopped", "has diverged")
    assert project.notes() == ["first", "undone"]


def test_a_lost_slot(sources, follow):
    source = sources.primary(max_slot_wal_keep_size="16MB", min_wal_size="32MB")
    project = follow(source)
    source.stop()
    source.start("-h ''")
    for _ in range(4):
        source.sql("insert into orders (note) values ('unseen')", "select pg_switch_wal()", "checkpoint")
    source.stop()
    source.start()
    project.wait_for("stopped", "max_slot_wal_keep_size")
    assert project.notes() == ["first"]
    status, message = project.refused("POST", f"{project.path}/cutover", {})
    assert status == 422 and "following has stopped" in message


def make_tablespace(source):
    source.sql("set allow_in_place_tablespaces = on", "create tablespace fast location ''")


def test_a_new_tablespace_stops_it(sources, follow):
    source = sources.primary()
    project = follow(source)
    add(source, "before")
    make_tablespace(source)
    add(source, "after")
    project.wait_for("stopped", "created a tablespace")
    assert project.notes() == ["first", "before"]
    wait_until(lambda: source.slots() == [], "the slot to be dropped")
    with pytest.raises(Refusal, match=r"has tablespaces \(fast\)"):
        follow(source)


def test_a_large_copy_of_a_database_by_files_stops_it(sources, follow):
    source = sources.primary()
    project = follow(source)
    add(source, "before")
    with (source.pgdata / "base/1/ballast").open("wb") as file:
        file.truncate(1 << 30)
    source.sql("create database twin strategy file_copy")
    project.wait_for("stopped", "FILE_COPY")
    assert project.notes() == ["first", "before"]


def test_the_source_compiles_none_of_our_queries(sources, follow):
    """That kept a session in template1 for longer than CREATE DATABASE waits."""
    source = sources.primary(shared_preload_libraries="pg_stat_statements", jit="on")
    source.sql("create extension pg_stat_statements")
    follow(source)
    compiled = "select distinct jit_functions from pg_stat_statements where query like '%pg_collation_actual_version%'"
    assert source.sql(compiled) == [(0,)]


def test_a_custom_resource_manager_stops_it(sources, follow):
    source, library = sources.primary(), sources.directory / "custom.so"
    headers = source.program("pg_config", "--includedir-server").stdout.strip()
    compiler = ["cc", "-w", "-shared", "-fPIC", "-I", headers, "-I", source.bin.parent / "include", "-xc", "-", "-o", library]
    subprocess.run(compiler, input=CUSTOM_RMGR, text=True, check=True)
    source.stop()
    source.start(f"-c shared_preload_libraries={library}")
    project = follow(source)
    add(source, "before")
    source.sql(f"create function emit() returns void language c as '{library}'", "select emit()")
    add(source, "after")
    project.wait_for("stopped", "custom resource manager 128")
    assert project.notes() == ["first", "before"]


def test_another_server_at_the_address_and_a_new_address(sources, follow):
    source, stranger = sources.primary(), sources.primary()
    project = follow(source)
    assert "is another database" in project.refused("PATCH", f"{project.path}/follow", {"source": {"port": stranger.port}})[1]
    for server in (source, stranger):
        server.stop()
    source.port, stranger.port = stranger.port, source.port
    for server in (source, stranger):
        server.start(f"-p {server.port}")
    project.wait_for("stopped", "is another database cluster")
    add(source, "meanwhile")
    project.api("PATCH", f"{project.path}/follow", {"source": {"port": source.port}})
    assert project.wait_for().notes() == ["first", "meanwhile"]
    assert stranger.slots() == []


def test_a_changed_password_is_reported_although_the_stream_goes_on(sources, follow):
    source = sources.primary()
    project = follow(source)
    source.sql("alter role mover password 'new'", "select pg_switch_wal()")
    add(source, "in the next segment")
    project.wait_for("following", "cannot be advanced")
    wait_until(lambda: project.status()["slot_bytes"] > 8 << 20, "the slot's growth to show")
    assert "authentication failed" in project.refused("PATCH", f"{project.path}/follow", {"source": {"password": "typo"}})[1]
    project.api("PATCH", f"{project.path}/follow", {"source": {"password": "new"}})
    project.wait_for()


def test_what_is_refused_leaves_nothing(whole, sources, follow):
    source, unusual = sources.primary(), sources.primary("--wal-segsize=64")
    source.sql("create database closed")
    before = whole.control.call("GET", "/projects")["projects"]
    other_authority = (whole.base / "tls/ca-local.pem").read_text()
    for server, wish, message in [
        (unusual, {}, "unusual wal_segment_size"),
        (source, {"login": {"password": "wrong"}}, "password authentication failed"),
        (source, {"login": {"sslmode": "disable"}}, "no pg_hba.conf entry"),
        (source, {"login": {"sslrootcert": other_authority}}, "certificate verify failed"),
        (source, {"login": {"host": str(source.sockets)}}, "neither a name nor an address"),
        (source, {"slot": "a'b"}, "slot may have"),
    ]:
        with pytest.raises(Refusal, match=message):
            follow(server, **wish)
    source.sql("alter role mover noreplication")
    with pytest.raises(Refusal, match="REPLICATION"):
        follow(source)
    assert source.slots() == unusual.slots() == []
    assert whole.control.call("GET", "/projects")["projects"] == before


def test_deleting_the_project_drops_the_slot_or_says_how(whole, sources, follow):
    source = sources.primary()
    first, second = follow(source), follow(source, slot="second")
    assert "warning" not in first.api("DELETE", first.path)
    assert source.slots() == ["second"]
    source.stop()
    assert "pg_drop_replication_slot('second')" in second.api("DELETE", second.path)["warning"]
    source.start()
    wait_until(lambda: source.slots() == [], "the slot to be dropped")
    add(source, "meanwhile")
    first.api("POST", f"{first.path}/recover")
    assert first.wait_for().notes() == ["first", "meanwhile"]
    whole.control.operate("DELETE", f"/project/{second.id}")
