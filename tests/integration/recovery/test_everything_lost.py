"""All disks are gone, the bucket is left: what site.yml's modules do on new hosts brings every row back."""

import json
import shutil
import subprocess
import urllib.error
from collections.abc import Iterator
from typing import Any

import pytest

from neon_services.ground.ids import TimelineId
from neon_services.ground.lsn import WAL_SEGMENT_SIZE, parse_lsn
from tests.support.cluster import REPOSITORY, SCRIPTS, Cluster, Compute, http, temporary_cluster, wait_until
from tests.support.pageserver_support import scrub

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.postgres]


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with temporary_cluster("neon-lost-") as running:
        yield running


def module(name: str, **arguments: Any) -> dict[str, Any]:
    """Run one of our Ansible modules; its result, also of a failure."""
    done = subprocess.run(
        [str(SCRIPTS / "ansible"), "localhost", "-i", "localhost,", "-c", "local", "-m", name, "-a", json.dumps(arguments)],
        capture_output=True,
        text=True,
        cwd=REPOSITORY,
        timeout=300,
        check=False,
    )
    _, arrow, result = done.stdout.partition("=>")
    assert arrow, done.stdout + done.stderr
    return json.loads(result)


def provision(cluster: Cluster, timeline: TimelineId | None = None) -> dict[str, Any]:
    """What the role ``tenants`` does."""
    tenant = str(cluster.tenant)
    attached = module("neon_tenant", pageserver=cluster.pageserver_api, tenant_id=tenant, generation=1)
    assert "msg" not in attached, attached
    members = [
        {"id": member.id, "host": "127.0.0.1", "pg_port": member.pg_port, "http_port": member.http_port}
        for member in cluster.safekeepers
    ]
    return module(
        "neon_timeline",
        pageserver=cluster.pageserver_api,
        safekeepers=members,
        tenant_id=tenant,
        timeline_id=str(timeline or cluster.timeline),
        pg_version=cluster.major,
    )


def lose(cluster: Cluster, *, pageserver: bool) -> None:
    """All safekeepers, and perhaps the pageserver, get new and empty disks."""
    services = [member.process for member in cluster.safekeepers] + [cluster.pageserver] * pageserver
    for process in services:
        process.kill()
        shutil.rmtree(process.directory)
    cluster.write_pageserver_config()
    for process in services:
        process.start()
    cluster.wait_services()


def leave(compute: Compute) -> str:
    """Kill the compute; up to where its commits were acknowledged."""
    ((end,),) = compute.query("select pg_current_wal_flush_lsn()::text")
    compute.kill_everything()
    compute.wipe()
    return end


def wait_offloaded(cluster: Cluster, end: str) -> None:
    """Until the bucket has the WAL up to here."""
    directory = cluster.base / "remote-wal" / str(cluster.tenant) / str(cluster.timeline)

    def there() -> bool:
        ends = [int(path.name.split("_")[2], 16) for path in directory.glob("*.partial")]
        return max(ends, default=0) >= parse_lsn(end)

    wait_until(there, f"WAL up to {end} in the bucket", 60)


def objects(cluster: Cluster) -> dict[str, bytes]:
    """The full segments in the bucket."""
    directory = cluster.base / "remote-wal" / str(cluster.tenant) / str(cluster.timeline)
    return {path.name: path.read_bytes() for path in directory.iterdir() if len(path.name) == 24}


def test_everything_gone_but_the_bucket(cluster: Cluster) -> None:
    compute = cluster.make_compute()
    compute.start()
    compute.query("create table kept as select n, repeat('x', 200) as filling from generate_series(1, 120000) n")
    compute.query("insert into kept select n from generate_series(120001, 120010) n")
    end = leave(compute)
    wait_offloaded(cluster, end)
    before = objects(cluster)
    assert len(before) > 1

    for lost in range(2):  # also when it happens again
        lose(cluster, pageserver=True)
        made = provision(cluster)
        assert made.get("changed") and made["kept_lsn"], made
        assert parse_lsn(made["kept_lsn"]) >= parse_lsn(end)
        assert provision(cluster)["changed"] is False
        compute.start()
        rows = 120010 + lost
        assert compute.query("select count(*), max(n), sum(n) from kept") == [(rows, rows, rows * (rows + 1) // 2)]
        compute.query("insert into kept select max(n) + 1 from kept")
        end = leave(compute)
        wait_offloaded(cluster, end)
        now = objects(cluster)
        assert before.items() <= now.items(), "no WAL in the bucket has changed"
        before = now
        done = scrub(cluster)
        assert done.returncode == 0, done.stdout


def test_a_busy_timeline_comes_back_up_to_its_last_full_segment(cluster: Cluster) -> None:
    """It never rests long enough for a partial segment to be sent, and a record is cut by the end of the last full one."""
    compute = cluster.make_compute()
    compute.start()
    compute.query("create table kept (n int primary key, filling text)")
    insert = "insert into kept select n, repeat('x', 1000) from generate_series(%s::int, %s::int) n"
    with compute.connect() as session:
        for first in range(0, 30000, 100):
            session.execute(insert, (first, first + 99))
    leave(compute)
    segments = cluster.base / "remote-wal" / str(cluster.tenant) / str(cluster.timeline)
    wait_until(lambda: len(objects(cluster)) >= 2, "two full segments in the bucket", 60)
    for member in cluster.safekeepers:
        member.process.kill()
    for part in segments.glob("*.partial"):
        part.unlink()
    before = objects(cluster)
    lose(cluster, pageserver=True)
    kept = parse_lsn(provision(cluster)["kept_lsn"])
    assert 0 < kept - (int(max(before)[16:], 16) + 1) * WAL_SEGMENT_SIZE < 100
    compute.start()
    ((rows, greatest),) = compute.query("select count(*), max(n) from kept")
    assert rows == greatest + 1 and rows % 100 == 0 and rows > 10000, "whole transactions, from the first on"
    compute.query("insert into kept select n, 'new' from generate_series(100000, 130000) n")
    compute.query("create extension amcheck")
    compute.query("select bt_index_check('kept_pkey', true)")
    compute.query("select pg_switch_wal()")
    wait_until(lambda: len(objects(cluster)) > len(before), "the next segment in the bucket", 60)
    assert before.items() <= objects(cluster).items()
    done = scrub(cluster)
    assert done.returncode == 0, done.stdout


def test_all_safekeepers_are_installed_anew(cluster: Cluster) -> None:
    """The pageserver has received more than the bucket has as WAL, and some of it is in its memory only."""
    compute = cluster.make_compute()
    compute.start()
    compute.query("create table kept as select n from generate_series(1, 1000) n")
    wait_offloaded(cluster, compute.query("select pg_current_wal_flush_lsn()::text")[0][0])
    compute.query("insert into kept values (1001)")
    end = leave(compute)
    wanted = parse_lsn(end)
    wait_until(lambda: parse_lsn(cluster.timeline_detail()["last_record_lsn"]) >= wanted, "the pageserver to follow", 60)
    lose(cluster, pageserver=False)
    anew = {"tenant_id": str(cluster.tenant), "timeline_id": str(cluster.timeline), "pg_version": cluster.major * 10000}
    with pytest.raises(urllib.error.HTTPError, match="is not new: object storage has its WAL"):
        http(
            "POST", f"http://127.0.0.1:{cluster.safekeepers[0].http_port}/v1/tenant/timeline", anew | {"start_lsn": "0/1500000"}
        )
    made = provision(cluster)
    assert parse_lsn(made["kept_lsn"]) >= wanted, made
    cluster.pageserver.kill()
    cluster.pageserver.start()
    cluster.wait_services()
    compute.start()
    assert compute.query("select count(*) from kept") == [(1001,)]
