"""What the agent tells Prometheus about its host and its running endpoints."""

from collections.abc import Iterator

from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from neon_services.compute_agent.agent import Agent

_OF_HOST = {
    "units": "Compute units that this host can guarantee",
    "free_units": "Compute units that no running endpoint has reserved",
    "running": "Endpoints that run or start",
    "parked": "Suspended endpoints whose cache is kept for a warm wake",
}
_OF_ENDPOINTS = {
    "missing_units": "Compute units of the endpoint's minimum that no host had room for",
    "cache_bytes": "Size of the endpoint's relation files on the disk",
    "fetched_pages": "Pages that the endpoint has fetched from the pageserver since its start",
    "evicted_pages": "Pages that the endpoint has evicted from its cache since its start",
    "verified_pages": "Pages that the endpoint has found equal to the pageserver's since its start",
    "pooler_failed": "1 when the endpoint's PgBouncer did not start, so that its pooled name connects directly",
    "replica_lag_bytes": "Committed WAL that the replica has not replayed",
    "replica_lag_seconds": "Age of the oldest commit that the replica has not replayed, to the second",
}


class AgentCollector(Collector):
    """The figures of endpoints are those of their last answers."""

    def __init__(self, agent: Agent) -> None:
        self._agent = agent

    def collect(self) -> Iterator[Metric]:
        room, endpoints = self._agent.room(), self._agent.figures()
        for name, description in _OF_HOST.items():
            yield GaugeMetricFamily(f"compute_agent_{name}", description, room[name])
        for name, description in _OF_ENDPOINTS.items():
            family = GaugeMetricFamily(f"compute_agent_endpoint_{name}", description, labels=["endpoint_id"])
            for endpoint_id, figures in endpoints.items():
                if name in figures:
                    family.add_metric([endpoint_id], figures[name])
            yield family
        description = "1 when the endpoint has indexes that were built with another collation version than its host's"
        family = GaugeMetricFamily("compute_agent_endpoint_collation_mismatch", description, labels=["endpoint_id", "indexes"])
        for labels in self._agent.stale_indexes().items():
            family.add_metric(labels, 1)
        yield family
