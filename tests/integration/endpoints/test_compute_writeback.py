"""A compute on a disk that really loses writes: it stops, and the next start has every acknowledged commit."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
from pathlib import Path

import psycopg
import pytest

from neon_services.compute.datadir.datadir import BASE_DIRECTORY
from neon_services.compute_host.writeback import PERIOD_S
from neon_services.ground.durable import sync_filesystem
from neon_services.ground.errors import NeonError
from neon_services.local.processes import USER, make_directory
from tests.harness.waiting import is_running
from tests.support.cluster import wait_until
from tests.support.endpoint_support import Agent, query
from tests.support.io_methods import each_io_method

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.postgres]


class Disk:
    """ext4 on a loop device whose sparse image is in a tmpfs. While that is full, writes to new blocks fail."""

    def __init__(self, backing: Path, target: Path):
        self.backing, self.target = backing, target

    def resize(self, size):
        subprocess.run(["mount", "-o", f"remount,size={size}", self.backing], check=True)

    def lose(self, path, write):
        """Have the kernel lose what ``write`` puts into the file, and evict it. The error is reported to no process."""
        sync_filesystem(self.target)  # the blocks of the file system's own metadata are not to be lost
        self.resize(shutil.disk_usage(self.backing).used)
        write()
        with path.open("rb") as file:
            written = file.read()

            def is_lost():
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)  # starts writeback, and evicts what is clean
                return os.pread(file.fileno(), len(written), 0) != written

            wait_until(is_lost, f"the kernel to lose a write to {path}")
        self.resize("1g")

    def collect_error(self):
        """The next compute would be told of it, and stop once more."""
        with contextlib.suppress(NeonError):
            sync_filesystem(self.target)


@contextlib.contextmanager
def failing_disk(target):
    backing = target.with_name(f"{target.name}-backing")
    image = backing / "image"
    with contextlib.ExitStack() as stack:
        for directory in (backing, target):
            make_directory(directory)
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1g", "tmpfs", backing], check=True)
        stack.callback(subprocess.run, ["umount", "-l", backing], check=True)
        # Without a journal, whose failure would make the file system read-only and so stop Postgres by itself.
        subprocess.run(["mkfs.ext4", "-q", "-b", "4096", "-O", "^has_journal", image, "512M"], check=True)
        # With nodioread_nolock a lost block reads as zeros; otherwise some kernels fail the read, which Postgres notices.
        subprocess.run(["mount", "-o", "loop,errors=continue,nodioread_nolock", image, target], check=True)
        stack.callback(subprocess.run, ["umount", "-l", target], check=True)
        shutil.chown(target, USER, USER)
        yield Disk(backing, target)


@contextlib.contextmanager
def paused(compute_ctl):
    """Keeps its periodic check, which runs by the clock, from coming first."""
    os.kill(compute_ctl, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(compute_ctl, signal.SIGCONT)


def file_of(compute, table):
    return compute.pgdata / compute.query(f"select pg_relation_filepath('{table}')")[0][0].replace("base", BASE_DIRECTORY)


@pytest.fixture
def io_settings():
    return {}


@pytest.fixture
def fixed(cluster, request, io_settings):
    name = "-".join([request.node.name[:30], *io_settings.values()])
    compute = cluster.make_compute(name, shared_buffers="1MB", autovacuum="off", **io_settings)
    with failing_disk(compute.process.directory) as disk:
        try:
            compute.start()
            yield compute, disk
        finally:
            compute.kill_everything()


@each_io_method
def test_a_lost_page_is_never_read(fixed):
    compute, disk = fixed
    compute.query("drop table if exists t; create table t (n int)")
    path = file_of(compute, "t")
    with compute.connect() as session, paused(compute.process.popen.pid):
        disk.lose(path, lambda: session.execute("insert into t select generate_series(1, 200000)"))  # 7 times shared_buffers
        with pytest.raises(psycopg.Error, match=f"writeback of file .*{path.name}. failed"):
            print(session.execute("select count(*) from t").fetchall())
    assert compute.process.popen.wait(60) != 0
    disk.collect_error()
    compute.start()
    assert compute.query("select count(*) from t") == [(200000,)]


def test_a_clean_stop_does_not_save_a_lost_page(fixed):
    compute, disk = fixed
    compute.query("create unlogged table u (n int); create table logged as select generate_series(1, 1000)")
    path = file_of(compute, "u")
    with compute.connect() as session, paused(compute.process.popen.pid):
        # More than shared_buffers: the first pages have left them, and the shutdown does not write those again.
        disk.lose(path, lambda: session.execute("insert into u select generate_series(1, 100000)"))
    compute.process.stop(90)
    assert "writeback" in compute.process.tail()
    disk.collect_error()
    compute.start()
    assert compute.query("select (select count(*) from u), (select count(*) from logged)") == [(0, 1000)]  # as after a crash


def unwritten_megabytes(path):
    """ext4 gives new data its place on the disk when writeback begins."""
    extents = subprocess.check_output(["filefrag", "-v", "-b1024", path], text=True)
    ranges = re.findall(r"^ *\d+: *(\d+)\.\. *(\d+):.*delalloc", extents, re.MULTILINE)
    return sum(int(last) - int(first) + 1 for first, last in ranges) / 1024


def test_a_bulk_write_leaves_little_to_the_next_sync(fixed):
    compute, _ = fixed
    compute.query("create table bulk (n int, filler char(1000))")
    with compute.connect() as session, paused(compute.process.popen.pid):
        session.execute("insert into bulk select generate_series(1, 60000), ''")
        assert unwritten_megabytes(file_of(compute, "bulk")) < 15  # of 67
        assert sum(map(unwritten_megabytes, (compute.pgdata / "pg_wal").glob("0*"))) <= 32  # the current segment and the next


_ENDLESS_SYNC = r"""
#include <stdio.h>
#include <unistd.h>
int syncfs(int fd) { FILE *f = fopen(MARK, "w"); fprintf(f, "%d\n", getpid()); fclose(f); for (;;) pause(); }
"""


def test_a_stop_does_not_wait_for_the_periodic_sync(cluster):
    """A process cannot end during ``syncfs``, which takes minutes on a busy disk. A failover begins with the standby's stop."""
    agent = Agent(cluster)
    make_directory(directory := cluster.base / "endless-sync")
    library, mark = directory / "sync.so", directory / "pid"
    subprocess.run(["cc", "-shared", f'-DMARK="{mark}"', "-o", library, "-xc", "-"], input=_ENDLESS_SYNC, text=True, check=True)
    agent.process.environment["LD_PRELOAD"] = str(library)
    agent.start()
    try:
        agent.wake("ep-slow-disk")
        syncing = int(wait_until(lambda: mark.exists() and mark.read_text(), "a sync", PERIOD_S + 60))
        assert syncing != agent.pids("ep-slow-disk")[0]
        assert agent.suspend("ep-slow-disk")["error"] is None
        wait_until(lambda: not is_running(syncing), "the process that syncs to end")
    finally:
        agent.process.kill()


def test_an_endpoint_stops_for_a_file_that_is_no_relation(cluster):
    agent = Agent(cluster)
    with failing_disk(agent.process.directory) as disk:
        agent.start()
        try:
            endpoint = agent.wake("ep-disk")
            query(endpoint, "create table kept as select generate_series(1, 1000) n")
            path = agent.directory("ep-disk") / "pgdata" / "pg_xact" / "lost"
            compute_ctl, _ = agent.pids("ep-disk")
            with paused(compute_ctl):
                disk.lose(path, lambda: path.write_bytes(b"\x55" * (1 << 20)))
            wait_until(lambda: not is_running(compute_ctl), "the endpoint to stop", PERIOD_S + 60)
            wait_until(lambda: agent.look("ep-disk")["state"] == "idle", "the agent to notice")
            assert "writeback failed" in agent.look("ep-disk")["error"]
            assert query(agent.wake("ep-disk"), "select count(*) from kept") == [(1000,)]
        finally:
            agent.process.stop(90)
