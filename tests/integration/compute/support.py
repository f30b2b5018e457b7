"""What the tests of computes share."""

import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from neon_services.ground.ids import TimelineId
from tests.support.cluster import LIBRARIES, REPOSITORY, Cluster, Compute, make_directory
from tests.support.full_disk import mount


def branch(cluster: Cluster, name: str, lsn: str | None = None) -> Compute:
    """A compute on a new branch of the main timeline, so that tests do not disturb each other."""
    timeline = TimelineId.generate()
    cluster.create_timeline(timeline, ancestor=cluster.timeline, lsn=lsn)
    return cluster.make_compute(name, timeline)


ROWS = "select g as id, 0 as n, repeat(md5(g::text), 28) as filler from generate_series(1, {}) g"  # 8 to a page


def built_with(cluster, changes):
    """A directory of libraries whose neon.so has these changes."""
    directory = Path(tempfile.mkdtemp(dir=cluster.base))
    directory.chmod(0o755)
    shutil.copytree(LIBRARIES / f"pg{cluster.major}", directory / f"pg{cluster.major}", ignore=shutil.ignore_patterns("neon.*"))
    (directory / "native").symlink_to(LIBRARIES / "native")
    sources = shutil.copytree(REPOSITORY / "postgres_ext/neon", directory / "postgres_ext/neon")
    for name in ("neon_native", "postgres_ext/majors.h"):
        (directory / name).symlink_to(REPOSITORY / name)
    for name, old, new in changes:
        text = (sources / name).read_text()
        assert text.count(old) == 1, old
        (sources / name).write_text(text.replace(old, new))
    build = ["make", "-s", "-j2", f"OUT={directory}/pg{cluster.major}", f"PG_CONFIG={cluster.binary('pg_config')}", "CC=cc -w"]
    subprocess.run([*build, "NEON_EXTRA_CFLAGS=-O0 -g0"], cwd=sources, check=True)
    return directory


LIMIT_MB = 16
SMALL = {"neon.cache_limit": f"{LIMIT_MB}MB", "shared_buffers": "1MB", "autovacuum": "off"}


@pytest.fixture
def make(cluster):
    made = []

    def make(disk_mb=0, libraries=LIBRARIES, may_panic=False, **settings):
        timeline = TimelineId.generate()
        cluster.create_timeline(timeline, ancestor=cluster.timeline)
        compute = cluster.make_compute(f"c{str(timeline)[:8]}", timeline, **SMALL | settings)
        if disk_mb:
            make_directory(compute.process.directory)
            assert mount(compute.process.directory, f"size={disk_mb}m")
            subprocess.run(["chown", "postgres:", compute.process.directory], check=True)
        compute.process.environment["NEON_LIB_DIR"] = str(libraries)
        made.append((compute, disk_mb, may_panic))
        compute.start()
        return compute

    yield make
    for compute, disk_mb, may_panic in made:
        compute.kill_everything()
        if disk_mb:
            subprocess.run(["umount", "-l", compute.process.directory], check=True)
        if may_panic:
            continue
        assert "PANIC" not in compute.process.log.read_text()
        assert 'worker "neon cache"' not in compute.process.log.read_text().split("shutdown request")[0]
