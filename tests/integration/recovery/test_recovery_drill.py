"""The drill that proves day by day that a branch can be had from the bucket, and notices when it cannot."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from neon_services.ground.errors import NeonError
from neon_services.ground.lsn import parse_lsn
from neon_services.local import recovery_drill
from neon_services.local.processes import AS_USER, LIBRARIES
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
