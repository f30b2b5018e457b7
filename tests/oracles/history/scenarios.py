"""What is proven about a cluster: a mixed load, before and after each rewriting, and Postgres's regression suite."""

from typing import Any

from neon_services.ground.ids import TimelineId
from neon_services.ground.lsn import Lsn, parse_lsn
from neon_services.local.processes import make_directory
from neon_services.protocols.pgwire import ServerError
from tests.oracles.history.load import mixed_load
from tests.oracles.history.pages import Comparison, fullbackup
from tests.oracles.history.proof import Proof, prove
from tests.oracles.suites.__main__ import SETTINGS
from tests.oracles.suites.servers import Server, of_compute
from tests.oracles.suites.sources import STORE, fetch_tests
from tests.support.cluster import Cluster, free_port, http, temporary_cluster, wait_until
from tests.support.exported import unpack

#: Nothing is rewritten or forgotten but by us, and there are many small layers.
_CONF = {
    "checkpoint_distance": 4 << 20,
    "compaction_period": "0s",
    "compaction_threshold": 4,
    "compaction_target_size": 4 << 20,
    "compaction_fanout": 2,  # so that so small a database has wide deltas
    "gc_period": "0s",
    "pitr_interval": "0s",
    "lsn_lease_length": "1s",
}


async def prove_mixed_load(lsns: int, seed: int) -> Comparison:
    """Load, compare, rewrite and compare again. Raises AssertionError."""
    with temporary_cluster("neon-history-") as cluster:
        http("PUT", f"{cluster.pageserver_api}/v1/tenant/config", {"tenant_id": str(cluster.tenant), **_CONF})
        timeline = TimelineId.generate()
        cluster.create_timeline(timeline, ancestor=cluster.timeline)
        history = _History(cluster, timeline)
        compute = cluster.make_compute(timeline=timeline, max_prepared_transactions="10")
        compute.start()
        compute.query("checkpoint")
        mixed_load(compute, "redo_workload.sql", n=400, copyfile=compute.pgdata.parent / "copied")
        history.call("PUT", "compact?force_image_layer_creation=true")  # what follows is read from these images
        images = [parse_lsn(layer["lsn_start"]) for layer in history.layers().values() if layer["kind"] == "Image"]
        mixed_load(compute, "ingest_workload.sql", N=800)
        proof = await prove(cluster, compute, lsns=lsns, seed=seed)
        assert proof.lsns[0] < max(images) < proof.lsns[-1]
        comparison = await proof.compare_with_stock()
        assert comparison.counts["pages"] > 1000 * len(proof.lsns)
        await history.merge(proof)
        await history.evict(proof)
        await start_stock_postgres(cluster, timeline, proof.lsns[len(proof.lsns) // 3])
        await history.forget(proof, max(images))
        return comparison


async def prove_regression_suite(lsns: int, seed: int) -> Comparison:
    """The same comparison after Postgres's regression tests, with the settings and the housekeeping that are usual."""
    with temporary_cluster("neon-history-") as cluster:
        compute = cluster.make_compute(**SETTINGS)
        compute.start()
        compute.query("checkpoint")
        results = STORE / f"results-{cluster.major}"
        make_directory(results)
        of_compute(compute).run_suite("regress", fetch_tests(cluster.major), results / "regress-history")
        return await (await prove(cluster, compute, lsns=lsns, seed=seed)).compare_with_stock()


class _History:
    """A timeline whose layers are rewritten, and compared after that."""

    def __init__(self, cluster: Cluster, timeline: TimelineId) -> None:
        self._cluster = cluster
        self._timeline = timeline

    def call(self, method: str, path: str, body: Any = None) -> Any:
        """A request to the management API."""
        url = f"{self._cluster.pageserver_api}/v1/tenant/{self._cluster.tenant}/timeline/{self._timeline}/{path}"
        return http(method, url, body, timeout=600)

    def layers(self) -> dict[str, dict[str, Any]]:
        """What is known of each layer, by its name."""
        return {layer["layer_file_name"]: layer for layer in self.call("GET", "layer")["historic_layers"]}

    async def merge(self, proof: Proof) -> None:
        written = self.layers()
        self.call("PUT", "checkpoint?compact=true")
        assert len(written.keys() - self.layers().keys()) > 1, "nothing was merged"
        await proof.compare_again()

    async def evict(self, proof: Proof) -> None:
        for name in self.layers():
            self.call("DELETE", f"layer/{name}")
        assert all(layer["remote"] for layer in self.layers().values()), "not all layers were evicted"
        await proof.compare_again()

    async def forget(self, proof: Proof, images: Lsn) -> None:
        cutoff = next(lsn for lsn in proof.lsns if lsn > images)
        horizon = parse_lsn(self._cluster.timeline_detail(self._timeline)["last_record_lsn"]) - cutoff
        wait_until(lambda: self.call("PUT", "do_gc", {"gc_horizon": horizon})["layers_removed"], "layers to be removed")
        try:
            await fullbackup(self._cluster, self._timeline, proof.lsns[0])
        except ServerError as error:
            assert "garbage collection cutoff" in str(error), error
        else:
            raise AssertionError("what is forgotten can be read")
        assert await proof.compare_again(since=cutoff)


async def start_stock_postgres(cluster: Cluster, timeline: TimelineId, lsn: Lsn) -> None:
    """What is exported in the middle of the load is a whole cluster: Postgres starts on it and finds nothing wrong."""
    base = cluster.base / "exported"
    make_directory(base)
    unpack(await fullbackup(cluster, timeline, lsn), base / "pgdata")
    server = Server(cluster.major, base, free_port())
    options = f"-p {server.port} -k {base} -c listen_addresses= -c max_prepared_transactions=10 -c fsync=off"
    options += " -c dynamic_shared_memory_type=mmap"
    started = server.run("pg_ctl", "-D", base / "pgdata", "-l", base / "log", "-w", "-o", options, "start")
    assert started.returncode == 0, (base / "log").read_text()
    try:
        checked = server.run("pg_amcheck", "--all", "--install-missing", "--heapallindexed", "--jobs=2")
        assert checked.returncode == 0, checked.stdout[-3000:]
    finally:
        server.run("pg_ctl", "-D", base / "pgdata", "-m", "immediate", "-w", "stop")
