"""Metrics of failover."""

from prometheus_client import Counter, Gauge

FAILOVERS = Counter("control_plane_failovers", "Endpoints and tenants moved because their node was unreachable", ["kind"])
PROBE_ROUNDS = Counter(
    "control_plane_probe_rounds", "Rounds of failure detection; two a second on a control plane that is well"
)
MISSING_STANDBYS = Gauge("control_plane_missing_standbys", "Endpoints that need a standby and have none running")

for kind in ("endpoint", "tenant"):
    FAILOVERS.labels(kind)
