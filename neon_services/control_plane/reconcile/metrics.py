"""Metrics of the work that the control plane cannot do, and of the names of branches, to label the metrics of timelines."""

from collections.abc import Iterator

from prometheus_client import Gauge
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from neon_services.control_plane.state.log import ControlLog

FAILING_PROJECTS = Gauge("control_plane_failing_projects", "Projects whose desired state cannot be applied")
PROBLEMS = Gauge("control_plane_problems", "Problems that neon-admin status would list now", ["cause", "blocks_clients"])


class BranchCollector(Collector):
    """Exports a sample of 1 for each branch, to be joined with other metrics by tenant and timeline."""

    def __init__(self, control_log: ControlLog) -> None:
        self._log = control_log

    def collect(self) -> Iterator[Metric]:
        labels = ["project", "branch", "tenant_id", "timeline_id"]
        family = GaugeMetricFamily(
            "control_plane_branch_info", "Maps each timeline to its project and branch; always 1", labels=labels
        )
        for _, project in self._log.state.peek():
            for branch in project.branches.values():
                family.add_metric([project.name, branch.name, project.tenant, branch.timeline], 1)
        yield family
