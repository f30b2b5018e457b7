"""A Postgres that was never ours moves in: pg_basebackup, piped into the pageserver, becomes a timeline."""

import os
import subprocess
import urllib.error
import urllib.request
from typing import Any

import pytest

from neon_services.ground.ids import TimelineId
from neon_services.ground.postgres_majors import postgres_major
from tests.harness.waiting import wait_until
from tests.support.cluster import Cluster, Compute
from tests.support.compute_fixture import SOURCE_SQL, Database, run, running_stock
from tests.support.pageserver_support import put


def backup(old: Database) -> "subprocess.Popen[bytes]":
    command = [old.bin / "pg_basebackup", "--format=tar", "--wal-method=fetch", "--checkpoint=fast", "--pgdata=-"]
    environment = os.environ | {"PGHOST": str(old.sockets), "PGPORT": str(old.port), "PGUSER": "postgres"}
    return subprocess.Popen(command, stdout=subprocess.PIPE, env=environment)


def dump(server: Database | Compute, database: str) -> str:
    """pg_dump, without what differs between any two runs."""
    if isinstance(server, Database):
        return server.dump(database)
    connstr = server.connstr.replace("dbname=postgres", f"dbname={database}")
    done = run(
        server.cluster.binary("pg_dump"), "--exclude-table-data=unlogged*", "--exclude-table=health_check*", "--dbname", connstr
    )
    return "\n".join(line for line in done.stdout.splitlines() if "restrict" not in line)


def test_an_existing_server_becomes_a_timeline(cluster: Cluster) -> None:
    with running_stock(cluster.base / "old") as old:
        old.query("create role postgres superuser login")
        old.stop()
        # as servers are that have lived: with checksums, promoted once, and a transaction that waits for its second phase
        if not postgres_major(old.major).initdb_enables_checksums:
            run(old.bin / "pg_checksums", "--enable", "-D", old.pgdata)
        with (old.pgdata / "postgresql.conf").open("a") as conf:
            conf.write("max_prepared_transactions=5\nrestore_command='false'\n")
        (old.pgdata / "recovery.signal").touch()
        old.start()
        wait_until(lambda: not old.query("select pg_is_in_recovery()")[0][0], "the promotion", 30)
        assert old.query("select timeline_id from pg_control_checkpoint()")[0][0] == 2 or old.query("checkpoint") == []
        for statement in SOURCE_SQL.split(";\n"):
            old.query(statement)
        old.query("create database other")
        old.query("create table only_there as select generate_series(1, 3000) g", "other")
        old.query("select pg_create_physical_replication_slot('left behind', true)".replace(" behind", "_behind"))
        with old.connect() as session:
            session.execute("begin")
            session.execute("insert into small values (0, 'prepared')")
            session.execute("prepare transaction 'waits'")
        expected = {name: dump(old, name) for name in ("postgres", "other")}
        timeline = TimelineId.generate()
        process = backup(old)
        try:
            put(cluster, timeline, process.stdout)
        except urllib.error.HTTPError as error:
            pytest.fail(error.read().decode())
        assert process.wait() == 0
    cluster.create_timeline(timeline)  # what site.yml does: safekeepers learn of it
    compute = cluster.make_compute("moved", timeline, max_prepared_transactions="5")
    compute.start()
    for name, text in expected.items():
        assert dump(compute, name).splitlines() == text.splitlines()
    assert compute.query("select count(*) from unlogged_one") == [(0,)]
    assert compute.query("select count(*) from pg_replication_slots where slot_name = 'left_behind'") == [(0,)]
    compute.query("commit prepared 'waits'")
    compute.query("insert into small values (-1, 'new')")
    compute.kill_everything()
    compute.wipe()
    compute.start()
    assert compute.query("select value from small where id <= 0 order by id") == [("new",), ("prepared",)]
    compute.kill_everything()


def test_what_cannot_be_imported_is_named(cluster: Cluster) -> None:
    def refusal(content: Any) -> str:
        timeline = TimelineId.generate()
        with pytest.raises(urllib.error.HTTPError) as error:
            put(cluster, timeline, content)
        assert error.value.code == 400
        listed = urllib.request.urlopen(f"{cluster.pageserver_api}/v1/tenant/{cluster.tenant}/timeline").read()
        assert str(timeline).encode() not in listed
        return error.value.read().decode()

    assert "cannot be unpacked" in refusal(b"no tar at all")
    assert "is not a data directory" in refusal(subprocess.run(["tar", "-c", "/etc/hostname"], capture_output=True).stdout)
    with running_stock(cluster.base / "without-wal") as old:
        old.query("create role postgres superuser login")
        command = backup(old)
        assert command.stdout is not None
        with_wal = command.stdout.read()
        assert command.wait() == 0
        directory = cluster.base / "unpacked"
        directory.mkdir()
        subprocess.run(["tar", "-x", "-C", str(directory)], input=with_wal, check=True)
        for segment in (directory / "pg_wal").glob("0*"):
            segment.unlink()
        without = subprocess.run(["tar", "-c", "-C", str(directory), "."], capture_output=True, check=True).stdout
        assert "was its WAL fetched" in refusal(without)
