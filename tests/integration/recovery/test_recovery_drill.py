"""The drill that proves day by day that a branch can be had from the bucket, and notices when it cannot."""

import asyncio
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any
from urllib.error import HTTPError

import pytest

from neon_services.ground.errors import NeonError
from neon_services.ground.lsn import parse_lsn
from neon_services.ground.net import parse_host_port
from neon_services.local import recovery_drill
from neon_services.local.processes import AS_USER, LIBRARIES
from neon_services.pageserver.tenants.manager import ACTIVE_TIMEOUT_S
from tests.harness.s3_store import ENVIRONMENT, running_store
from tests.support.cluster import Cluster, http, temporary_cluster, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]


def drill(cluster: Cluster) -> tuple[subprocess.CompletedProcess[str], dict[str, str]]:
    """One run; its end and its metrics."""
    directory = cluster.base / "drill"
    argv = [sys.executable, "-m", "neon_services.local.recovery_drill"]
    argv += ["--pageserver", str(cluster.base / "pageserver"), "--directory", str(directory)]
    done = subprocess.run(
        argv,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=300,
        check=False,
        env={"NEON_LIB_DIR": str(LIBRARIES)},
        cwd=cluster.base,
        **AS_USER,
    )
    metrics = dict(path.read_text().split() for path in directory.glob("*.prom"))
    assert {path.suffix for path in directory.iterdir()} == {".prom"}, "nothing is left but the metrics"
    return done, metrics


def in_bucket(cluster: Cluster) -> list[Path]:
    """The layers in the bucket."""
    return [path for path in (cluster.base / "remote").rglob("*-*__*") if path.is_file()]


async def test_a_tenant_that_moves_away_meanwhile_is_no_failure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tenants, compared = [("a", 1), ("b", 1)], []

    async def compare(*arguments: Any) -> None:
        compared.append(arguments[-2:])
        if len(compared) == 1:
            tenants.remove(compared[0])
            raise NeonError("timeline is shutting down")

    monkeypatch.setattr(recovery_drill, "attached", lambda _: tenants)
    monkeypatch.setattr(recovery_drill, "compare", compare)
    await recovery_drill.drill(recovery_drill.Pageserver(("", 0), ("", 0), None), {}, tmp_path)
    assert sorted(compared) == [("a", 1), ("b", 1)]


@pytest.mark.long
def test_a_branch_is_the_same_from_the_bucket_alone_until_that_is_damaged() -> None:
    with temporary_cluster("neon-drill-") as cluster:
        compute = cluster.make_compute()
        compute.start()
        compute.query("create table kept as select n, repeat('x', 200) as filling from generate_series(1, 20000) n")
        ((end,),) = compute.query("select pg_current_wal_flush_lsn()::text")
        wait_until(lambda: parse_lsn(cluster.timeline_detail()["last_record_lsn"]) >= parse_lsn(end), "the pageserver", 60)
        timeline = f"{cluster.pageserver_api}/v1/tenant/{cluster.tenant}/timeline/{cluster.timeline}"
        http("PUT", f"{timeline}/checkpoint?wait_until_uploaded=true")
        before = {path: path.read_bytes() for path in in_bucket(cluster)}

        done, metrics = drill(cluster)
        assert done.returncode == 0, done.stdout
        assert "is intact in the bucket" in done.stdout
        assert metrics["recovery_drill_success"] == "1.0"
        succeeded_at = metrics["recovery_drill_last_success_timestamp_seconds"]
        assert before.items() <= {path: path.read_bytes() for path in in_bucket(cluster)}.items(), "a drill changes nothing"

        for path, content in before.items():
            middle = len(content) // 2
            path.write_bytes(content[:middle] + bytes(64) + content[middle + 64 :])
        done, metrics = drill(cluster)
        assert done.returncode == 1, done.stdout
        assert metrics == {"recovery_drill_success": "0.0", "recovery_drill_last_success_timestamp_seconds": succeeded_at}

        http(
            "PUT",
            f"{cluster.pageserver_api}/v1/tenant/{cluster.tenant}/location_config",
            {"mode": "Detached", "tenant_conf": {}},
        )
        done, metrics = drill(cluster)
        assert done.returncode == 0, f"a pageserver without a branch has nothing to prove: {done.stdout}"
        assert metrics["recovery_drill_success"] == "1.0"
        assert float(metrics["recovery_drill_last_success_timestamp_seconds"]) > float(succeeded_at)


@pytest.fixture
def idle():
    """A cluster, its pageserver, and a drill of it in this process."""
    with temporary_cluster("neon-drill-") as cluster:
        settings = tomllib.loads((cluster.base / "pageserver/pageserver.toml").read_text())
        addresses = (parse_host_port(settings[name], what=name) for name in ("listen_pg_addr", "listen_http_addr"))
        living = recovery_drill.Pageserver(*addresses, None)
        yield (
            cluster,
            living,
            lambda **other: asyncio.run(recovery_drill.drill(living, settings | other, cluster.base / "drill")),
        )


@pytest.mark.long
def test_a_slow_bucket_is_no_failure_but_one_that_refuses_is(idle, monkeypatch):
    cluster, _, run = idle
    refusals = []

    def delay_until_refused(method, *arguments, **options):
        if method == "PUT":  # the attachment
            store.latency_s = 0 if refusals else ACTIVE_TIMEOUT_S / 2
        try:
            return http(method, *arguments, **options)
        except HTTPError as error:
            refusals.append(error.code)
            store.latency_s = 0
            raise

    monkeypatch.setattr(recovery_drill, "http", delay_until_refused)
    for name, value in ENVIRONMENT.items():
        monkeypatch.setenv(name, value)
    with running_store() as store:
        bucket = {"bucket_name": "bucket", "bucket_region": "here", "endpoint": store.url}
        remote = Path(tomllib.loads((cluster.base / "pageserver/pageserver.toml").read_text())["remote_storage"]["local_path"])
        store.objects = {
            f"/bucket/{path.relative_to(remote)}": path.read_bytes() for path in remote.rglob("*") if path.is_file()
        }
        assert "is intact" in run(remote_storage=bucket)
        assert set(refusals) == {503}

        store.denied = {"ListObjects"}
        with pytest.raises(HTTPError, match="AccessDenied"):
            run(remote_storage=bucket)

        store.denied = set()
        store.objects |= {key: b"{" for key in store.objects if "index_part" in key}
        with pytest.raises(NeonError, match=f"timeline {cluster.timeline} .* is missing"):
            run(remote_storage=bucket)


@pytest.mark.long
def test_an_archived_or_deleted_branch_is_no_failure(idle, monkeypatch):
    cluster, living, run = idle
    timelines = f"tenant/{cluster.tenant}/timeline"
    living.ask("PUT", f"{timelines}/{cluster.timeline}/archival_config", {"state": "Archived"})
    assert run() is None
    living.ask("PUT", f"{timelines}/{cluster.timeline}/archival_config", {"state": "Unarchived"})
    digests = recovery_drill.digests

    def delete_first(*arguments):
        living.ask("DELETE", f"{timelines}/{cluster.timeline}")
        return digests(*arguments)

    monkeypatch.setattr(recovery_drill, "digests", delete_first)
    assert run() is None
    wait_until(lambda: not living.ask("GET", timelines), "the deletion")
    assert run() is None


@pytest.mark.long
def test_a_layer_that_compaction_replaces_meanwhile_is_no_failure_but_a_lost_one_is(idle, monkeypatch):
    cluster, living, run = idle
    timeline, digests = f"tenant/{cluster.tenant}/timeline/{cluster.timeline}", recovery_drill.digests
    compute = cluster.make_compute()
    compute.start()
    for number in range(3):
        compute.query(f"create table busy{number} as select n, md5(n::text) from generate_series(1, 20000) n")
        ((end,),) = compute.query("select pg_current_wal_flush_lsn()::text")
        wait_until(lambda end=end: parse_lsn(cluster.timeline_detail()["last_record_lsn"]) >= parse_lsn(end), "ingest", 60)
        living.ask("PUT", f"{timeline}/checkpoint?wait_until_uploaded=true")
    before = set(in_bucket(cluster))

    def compact_first(*arguments):
        monkeypatch.setattr(recovery_drill, "digests", digests)
        living.ask("PATCH", "tenant/config", {"tenant_id": str(cluster.tenant), "compaction_threshold": 2})
        living.ask("PUT", f"{timeline}/compact?wait_until_uploaded=true")
        wait_until(lambda: before - set(in_bucket(cluster)), "the deletion of the merged layers")
        return digests(*arguments)

    monkeypatch.setattr(recovery_drill, "digests", compact_first)
    assert "is intact" in run()

    def lose_first(*arguments):
        max(set(in_bucket(cluster)) - before, key=lambda path: path.stat().st_size).unlink()
        monkeypatch.setattr(recovery_drill, "digests", digests)
        return digests(*arguments)

    monkeypatch.setattr(recovery_drill, "digests", lose_first)
    with pytest.raises((NeonError, HTTPError), match=r"does not exist|is missing"):
        run()


@pytest.mark.long
def test_an_unwritten_branch_of_the_past_is_compared_once_its_parent_is_uploaded(idle, monkeypatch):
    cluster, living, run = idle
    timelines, child = f"tenant/{cluster.tenant}/timeline", "f" * 32
    compute = cluster.make_compute()
    compute.start()
    compute.query("create table inherited as select 1 as one")
    ((lsn,),) = compute.query("select pg_current_wal_flush_lsn()::text")
    compute.query("create table later as select 1 as one")
    wait_until(lambda: parse_lsn(cluster.timeline_detail()["last_record_lsn"]) > parse_lsn(lsn), "the pageserver", 60)
    (parent,) = {path.parent for path in in_bucket(cluster)}
    parent.chmod(0o555)  # holds back the upload that branching starts
    living.ask(
        "POST", timelines, {"new_timeline_id": child, "ancestor_timeline_id": str(cluster.timeline), "ancestor_start_lsn": lsn}
    )
    monkeypatch.setattr(recovery_drill.random, "choice", lambda candidates: candidates[-1])
    assert f"timeline {cluster.timeline} " in run()
    parent.chmod(0o755)
    living.ask("PUT", f"{timelines}/{cluster.timeline}/checkpoint?wait_until_uploaded=true")
    assert f"timeline {child} " in run()


@pytest.mark.long
@pytest.mark.parametrize("lost", ["*", "f" * 32], ids=["all", "one"])
def test_branches_that_the_pageserver_cannot_load_fail_the_drill(idle, lost):
    cluster, living, run = idle
    child = {"new_timeline_id": "f" * 32, "ancestor_timeline_id": str(cluster.timeline)}
    living.ask("POST", f"tenant/{cluster.tenant}/timeline", child)
    ((tenant, generation),) = recovery_drill.attached(living)
    location = f"tenant/{tenant}/location_config"
    living.ask("PUT", location, {"mode": "Detached", "tenant_conf": {}})
    for index in (cluster.base / "remote").rglob(f"{lost}/index_part*"):
        index.write_text("{")
    living.ask("PUT", location, {"mode": "AttachedSingle", "generation": generation + 1, "tenant_conf": {}})
    with pytest.raises(NeonError, match="timelines cannot be used"):
        run()
