"""``archive_command`` gets every segment once and whole, across stops and crashes, and only WAL that a quorum has."""

import signal
from contextlib import contextmanager

import psycopg
import pytest

from tests.integration.compute.support import branch
from tests.support.cluster import make_directory, wait_until
from tests.support.compute_fixture import run

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.own_cluster]


class Archive:
    """It takes segments only while the file ``up`` exists, and refuses one that it has with other bytes."""

    def __init__(self, cluster, name):
        self.path = cluster.base / f"archive-{name}"
        make_directory(self.path)
        self.compute = branch(cluster, name)
        self.compute.start()
        new, copy = self.path / "new", self.path / "%f"
        copy = f"cmp %p {copy} || (test ! -e {copy} && cp %p {new} && mv {new} {copy})"
        self.compute.query(f"alter system set archive_command = 'test -e {self.path}/up && ({copy})'")
        self.compute.query("alter system set archive_mode = on")
        self.compute.query("create table t (i int)")
        self.restart()

    def restart(self):
        assert self.compute.process.stop(60) == 0, self.compute.process.tail()
        self.compute.wipe()
        self.compute.start()

    def segment(self):
        self.compute.query("insert into t values (1)")
        return self.compute.query("select pg_walfile_name(pg_switch_wal() - 1)")[0][0]

    def names(self):
        return sorted(path.name for path in self.path.glob("0*") if not path.suffix)

    def gets(self, name):
        wait_until(lambda: name in self.names(), f"segment {name} in the archive")


def test_the_archive_has_no_gap_after_stops_and_crashes(cluster):
    archive = Archive(cluster, "gapless")
    compute = archive.compute
    ((start,),), first = compute.query("select pg_current_wal_insert_lsn()::text"), archive.segment()
    with psycopg.connect(compute.connstr, autocommit=True) as session:
        session.execute("select pg_backup_start('größe', fast => true)")
        session.execute("select pg_backup_stop(wait_for_archive => false)")
    archive.restart()
    archive.segment()
    compute.query("insert into t values (1)")
    compute.kill_everything()
    compute.wipe()
    (archive.path / "up").touch()
    compute.start()
    archive.gets(archive.segment())
    archive.restart()
    archive.gets(last := archive.segment())
    assert compute.query("select failed_count, archived_count > 0 from pg_stat_archiver") == [(0, True)]
    assert archive.names() == [f"{number:024X}" for number in range(int(first, 16), int(last, 16) + 1)]
    (history,) = archive.path.glob("*.backup")
    assert "LABEL: größe\n" in history.read_text()
    records = run(
        cluster.binary("pg_waldump"), "--path", archive.path, "--start", start, "--rmgr", "Transaction", first, last
    ).stdout
    ((xids,),) = compute.query("select array_agg(xmin::text::int) from t")
    assert len(xids) == 5 and set(xids) <= {int(line.split("tx:")[1].split(",")[0]) for line in records.splitlines()}

    compute.query("alter system set archive_mode = off")
    archive.restart()
    skipped = archive.segment()
    compute.query("alter system set archive_mode = on")
    archive.restart()
    archive.gets(archive.segment())
    assert skipped not in archive.names()
    assert compute.process.stop(60) == 0


@contextmanager
def without_quorum(cluster):
    processes = [safekeeper.process.popen for safekeeper in cluster.safekeepers[:2]]
    for process in processes:
        process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        for process in processes:
            process.send_signal(signal.SIGCONT)


def test_a_segment_is_archived_only_when_a_quorum_has_it(cluster):
    archive = Archive(cluster, "guarded")
    (archive.path / "up").touch()
    archive.gets(archive.segment())
    waits = "select from pg_stat_activity where backend_type = 'archiver' and wait_event_type = 'Extension'"
    with psycopg.connect(archive.compute.connstr, autocommit=True) as session:
        with without_quorum(cluster):
            session.execute("select pg_logical_emit_message(false, 'test', '')")
            ((name,),) = session.execute("select pg_walfile_name(pg_switch_wal() - 1)").fetchall()
            wait_until(lambda: session.execute(waits).fetchall(), "the archiver to wait")
            assert name not in archive.names()
        archive.gets(name)
    assert archive.compute.process.stop(60) == 0
