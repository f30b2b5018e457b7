"""What the next restore point contains, and whether one is due. Pure functions."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from neon_services.mirror.formats import VERSION, Blob, Point
from neon_services.mirror.store import OF_CLUSTER
from neon_services.protocols.health import MIRROR_LAG_MAX_S

_NODES = ("pageservers", "safekeepers", "compute_hosts")


class ClusterPart(NamedTuple):
    """The fields of a ``Point`` that belong to no project."""

    source: str
    log_number: int
    state: Blob
    notes: Blob
    records: Blob
    unsettled: int | None


class ProjectPart(NamedTuple):
    name: str
    directory: str
    manifest: Blob | None
    lag_s: float | None  #: None when the manifest lacks nothing
    unsettled: int | None


def cluster_state(document: Mapping[str, Any], earlier: Mapping[str, Any], *, is_any_behind: bool) -> dict[str, Any]:
    """The control plane's state without its projects. Removed nodes stay while an older manifest may still name them."""
    state = {name: part for name, part in document.items() if name != "projects"}
    if is_any_behind:
        state |= {name: earlier.get(name, {}) | state.get(name, {}) for name in _NODES}
    return state


def next_point(
    before: Point | None, number: int, now: float, cluster: ClusterPart, projects: Mapping[str, ProjectPart]
) -> Point | None:
    """Return the next restore point, or None if a restore from it would give the same result as one from ``before``."""
    unsettled = {OF_CLUSTER: cluster.unsettled} | {part.directory: part.unsettled for part in projects.values()}
    point = Point(
        version=VERSION,
        number=number,
        at=max(now, before.at if before else 0),
        source=cluster.source,
        log_number=cluster.log_number,
        state=cluster.state,
        notes=cluster.notes,
        records=cluster.records,
        projects={i: part.manifest for i, part in projects.items() if part.manifest},
        lagging={
            part.name: now - part.lag_s
            for part in projects.values()
            if part.lag_s is not None and (part.manifest is None or part.lag_s > MIRROR_LAG_MAX_S)
        },
        unsettled={directory: since for directory, since in unsettled.items() if since is not None},
    )
    return point if before is None or _content(point) != _content(before) else None


def _content(point: Point) -> tuple[object, ...]:
    return point.source, point.state, point.notes, point.records, point.projects, point.lagging.keys()
