"""The library reads ahead: few waits, and no page fetched twice."""

import hashlib
import struct
import subprocess
from functools import partial

import psycopg
import pytest

from tests.integration.compute.library_support import Ground
from tests.integration.compute.library_support import compute as compute
from tests.integration.compute.library_support import ground as ground
from tests.support import compute_fixture
from tests.support.compute_fixture import Database, run
from tests.unit.compute.source_server import REFUSE_FILE

pytestmark = pytest.mark.postgres


def map_counters(compute: Database) -> dict[str, int]:
    """pages fetched, pages installed, writes that installed them, reads that waited, reconnects."""
    with (compute.pgdata / "neon.map").open("rb") as file:
        values = struct.unpack_from("<5Q", file.read(256), 104)
    return dict(zip(("fetched", "installed", "installs", "waited", "reconnects"), values, strict=True))


def test_sequential_reads_are_batched(compute: Database) -> None:
    """A cold scan asks ahead: far fewer waits and writes than pages, and every page is fetched once."""
    compute.start("-c max_parallel_workers_per_gather=0", "-c neon.fill_delay=-1")
    compute.query("select count(*) from small")
    before = map_counters(compute)
    assert compute.query("select count(*) from big") == [(20000,)]
    blocks = compute.query("select pg_relation_size('big') / 8192")[0][0]
    used = {name: value - before[name] for name, value in map_counters(compute).items()}
    assert used["installed"] >= blocks > 300
    assert used["fetched"] <= blocks + 200, used
    assert used["waited"] < blocks / 2 and used["installs"] < blocks / 2, used


def test_reads_are_announced_by_default(compute: Database) -> None:
    """With Postgres 18's own default, read streams would not prefetch from the pageserver."""
    compute.start()
    assert compute.query("select current_setting('io_method', true)") == [("sync" if compute.major >= 18 else None,)]


def test_what_was_read_ahead_is_not_fetched_again(compute: Database) -> None:
    """Rows in random order: neighbours of pages that were read come along, and stay, however little room there is for them."""
    plan = [f"-c enable_{kind}=off" for kind in ("hashjoin", "mergejoin", "bitmapscan", "seqscan")]
    compute.start("-c neon.fill_delay=-1", "-c neon.readahead_buffer_size=16", *plan)
    compute.query("select count(*) from small")
    before = map_counters(compute)
    rows = "(select g * 7919 % 20000 + 1 as id from generate_series(1, 5000) g) as k join big using (id)"
    expected = sum(len(hashlib.md5(b"").hexdigest() * 4) for _ in range(5000))
    assert compute.query(f"select sum(length(filler)) from {rows}") == [(expected,)]
    used = {name: value - before[name] for name, value in map_counters(compute).items()}
    assert used["installed"] > 300
    assert used["fetched"] < used["installed"] * 1.2 + 50, used
    assert used["waited"] < used["fetched"] / 4, used


def test_pages_that_came_without_a_wait_are_kept(compute: Database) -> None:
    """A session installs a page while it waits for the next one, and must do so too when it never has to wait."""
    compute.start("-c neon.fill_delay=-1")
    compute.query("create extension if not exists pg_prewarm")
    blocks = "select pg_prewarm('big', '{}', 'main', b, b) from generate_series(40, 300, 32) b"
    with compute.connect() as session:
        session.execute("select pg_prewarm('big', 'read', 'main', 335, 335)")  # a session connects at its first miss
        session.execute(blocks.format("prefetch"))
        session.execute("select pg_prewarm('big', 'read', 'main', 1, 1)")  # answers come in order
        before = map_counters(compute)
        read = len(session.execute(blocks.format("read")).fetchall())
        after = map_counters(compute)
    assert after["waited"] == before["waited"]
    assert after["installed"] - before["installed"] >= read - 1


_FULL_DISK = """
#include <sys/statvfs.h>
#include <unistd.h>
int statvfs(const char *path, struct statvfs *disk)
{
	*disk = (struct statvfs) {.f_frsize = 4096, .f_blocks = 1 << 20, .f_bavail = access("disk_is_full", F_OK) ? 1 << 20 : 0};
	return 0;
}
"""


def test_a_full_disk_does_not_multiply_reads(compute: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    """Neighbours of a page come along only while they can be kept."""
    library = compute.pgdata.parent / "full_disk.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-x", "c", "-", "-o", library], input=_FULL_DISK, text=True, check=True)
    monkeypatch.setattr(compute_fixture, "run", partial(run, LD_PRELOAD=str(library)))
    plan = [f"-c enable_{kind}=off" for kind in ("hashjoin", "mergejoin", "bitmapscan", "seqscan")]
    compute.start("-c neon.fill_delay=-1", "-c neon.readahead_buffer_size=16", "-c shared_buffers=1MB", *plan)
    # Postgres 19 marks the pages of other tables as all-visible when it reads them, and the compute keeps changed pages.
    rows = "(select g * 7919 % 20000 + 1 as id from generate_series({}, {}) g) as k join vacuumed using (id)"
    read = f"select sum(length(filler)) from {rows}"
    with compute.connect() as session:
        session.execute(read.format(1, 40))  # type: ignore[arg-type]
        (compute.pgdata / "disk_is_full").touch()
        before = map_counters(compute)
        session.execute(read.format(41, 2040))  # type: ignore[arg-type]
        used = {name: value - before[name] for name, value in map_counters(compute).items()}
    assert used["installed"] == 0 and 1000 < used["fetched"] < 4000, used


def test_errors_about_what_was_read_ahead_are_not_kept(ground: Ground, compute: Database) -> None:
    _, source, _ = ground
    compute.start("-c neon.fill_delay=-1")
    refuse = source.pgdata / REFUSE_FILE
    with compute.connect() as session:
        assert session.execute("select count(*) from (select from big limit 1) one").fetchone() == (1,)  # reads the catalogs
        refuse.touch()
        try:
            with pytest.raises(psycopg.errors.IoError, match="could not supply block"):
                session.execute("select count(*) from big")
        finally:
            refuse.unlink()
        assert session.execute("select count(*) from big").fetchone() == (20000,)
