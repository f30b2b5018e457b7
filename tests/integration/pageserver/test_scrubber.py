"""An operator checks the bucket of a running cluster, damages are named, and the pageserver mends what it can."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster import Cluster, http, temporary_cluster, wait_until
from tests.support.pageserver_support import scrub

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with temporary_cluster("neon-scrub-") as running:
        yield running


def flip(path: Path) -> bytes:
    """Change a byte in the middle; what was there."""
    good = path.read_bytes()
    with path.open("r+b") as file:  # it stays the service's own file
        file.seek(len(good) // 2)
        file.write(bytes([good[len(good) // 2] ^ 1]))
    return good


def test_damage_is_named_and_mended(cluster: Cluster) -> None:
    compute = cluster.make_compute()
    compute.start()
    compute.query("create table kept as select n, md5(n::text) as text from generate_series(1, 200000) n")
    compute.query("select pg_switch_wal()")
    timeline = f"{cluster.pageserver_api}/v1/tenant/{cluster.tenant}/timeline/{cluster.timeline}"
    http("PUT", f"{timeline}/checkpoint?wait_until_uploaded=true")
    segments = cluster.base / "remote-wal" / str(cluster.tenant) / str(cluster.timeline)
    wait_until(lambda: [path for path in segments.iterdir() if len(path.name) == 24], "a full segment in the bucket", 60)
    done = scrub(cluster)
    assert done.returncode == 0 and "everything is intact" in done.stdout, done.stdout + done.stderr

    bucket = cluster.base / "remote" / "tenants" / str(cluster.tenant) / "timelines" / str(cluster.timeline)
    layers = sorted(bucket.glob("0*"), key=lambda path: path.stat().st_size)
    in_bucket, local = layers[-1], next(cluster.pageserver.directory.rglob(f"{layers[-2].name[:-9]}-v1-*"))
    good = {path: flip(path) for path in (in_bucket, local)}
    done = scrub(cluster)
    assert done.returncode == 3 and f"CORRUPT {in_bucket.relative_to(cluster.base / 'remote')}: " in done.stdout, done.stdout
    assert done.stdout.count("CORRUPT") == 1 and "lost: " in done.stdout
    answer = http("PUT", f"{timeline}/scrub")
    assert sorted((each["copy"], each["mended"]) for each in answer["damage"]) == [("local", True), ("object", True)]
    assert {path: path.read_bytes() for path in good} == good
    assert scrub(cluster, "--delete-unnamed", "--grace-period", "0s").returncode == 0
    assert http("PUT", f"{timeline}/scrub")["damage"] == []
    assert compute.query("select count(*), count(distinct text) from kept") == [(200000, 200000)]
