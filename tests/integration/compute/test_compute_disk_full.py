"""A compute whose disk is small or full: it reads on, and the next start finds room."""

import subprocess
import time
from collections.abc import Iterator

import pytest

from tests.support.cluster import Cluster, Compute, make_directory, wait_until
from tests.support.full_disk import fill, mount

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.postgres]

DISK_MB = 96


@pytest.fixture
def small(cluster: Cluster) -> Iterator[Compute]:
    """A compute with a disk that is smaller than its database."""
    large = cluster.make_compute("large")
    large.start()
    large.query("create table big as select g as id, repeat('x', 1000) as filler from generate_series(1, 100000) g")
    large.query("create table vacuumed as select g as id from generate_series(1, 1000) g")
    large.query("create index on vacuumed (id)")
    assert large.query(f"select pg_relation_size('big') > {DISK_MB << 20}") == [(True,)]
    assert large.process.stop() == 0
    # on a busy machine the reads last long enough for autovacuum to begin, which needs room for what it changes
    settings = {"min_wal_size": "32MB", "max_wal_size": "32MB", "shared_buffers": "1MB", "autovacuum": "off"}
    made = cluster.make_compute("small", **settings)
    make_directory(made.process.directory)
    if not mount(made.process.directory, f"size={DISK_MB}m"):
        pytest.skip("this user cannot mount a file system")
    subprocess.run(["chown", "postgres:", str(made.process.directory)], check=True)
    yield made
    made.kill_everything()
    subprocess.run(["umount", "-l", str(made.process.directory)], check=True)


def test_a_full_disk_of_a_compute(small: Compute) -> None:
    everything = "select count(*), sum(id) from big"
    small.start()
    # others have left not a byte: what is read is served all the same, and setting a bit in the map does not kill the server
    filler = small.process.directory / "filler"
    fill(filler)
    assert small.query(everything) == [(100000, 100000 * 100001 // 2)]
    filler.unlink()

    # with room, pages are kept, but not so many that there is none for what is written
    assert small.query(everything) == [(100000, 100000 * 100001 // 2)]
    small.query("create table written as select generate_series(1, 10000) g")

    # a page whose only change is its flag for the visibility map is not taken for unchanged
    small.query("vacuum vacuumed")
    with small.connect() as session:
        session.execute("checkpoint")
        session.execute("set enable_seqscan = off")
        for catalog in ("pg_proc", "pg_attribute", "pg_description"):  # so that the table leaves shared buffers
            session.execute(f"select * from {catalog} order by 1")  # type: ignore[call-overload]
        session.execute("delete from vacuumed where id = 7")
        assert session.execute("select count(*) from vacuumed where id < 10").fetchone() == (8,)

    # its own pages fill the disk: it ends, and they do not keep the next start from its room
    def has_ended() -> bool:
        fill(small.pgdata / "base.neon" / f"filler{time.time_ns()}")  # also what eviction has freed
        return not small.process.running

    wait_until(has_ended, "the compute to end", 30)
    assert small.process.popen is not None and small.process.popen.wait() != 0
    assert "has filled the disk" in small.process.tail()
    small.start()
    assert not list((small.pgdata / "base.neon").glob("filler*"))
    assert small.query("select count(*) from written") == [(10000,)]
