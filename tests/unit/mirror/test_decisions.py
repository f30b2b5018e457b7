"""What the mirror decides without a bucket."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from neon_services.ground.lsn import WAL_SEGMENT_SIZE, segment_file_name
from neon_services.mirror.formats import VERSION, Base, Blob, Point, TimelineManifest
from neon_services.mirror.points import ClusterPart, ProjectPart, cluster_state, next_point
from neon_services.mirror.store import OF_CLUSTER
from neon_services.mirror.timelines import Commit, Lack, Obstacle, Published, Shape, State, TimelineCopy, Version, find_obstacle
from neon_services.mirror.wal import WalCopy
from neon_services.protocols.health import MIRROR_LAG_MAX_S

BLOB, OTHER, STATE, NOTES, RECORDS = (Blob(key, 1, key) for key in "abcde")
ROOT, LOST, CHILD = Shape("", 0), Shape("", 9), Shape("root", 0)


def version(shape: Shape, ancestor: str = "", ancestor_lsn: int = 0, *, has_wal: bool = False) -> Version:
    """Its base is at LSN 100."""
    wal = WalCopy(Mock(), Mock(), Mock(), {segment_file_name(0, WAL_SEGMENT_SIZE): BLOB} if has_wal else {})
    return Version(shape, Base({}, {}, 100, 1, ancestor, ancestor_lsn), BLOB, wal)


COPIED, WITH_WAL, ENTRY = version(ROOT), version(ROOT, has_wal=True), TimelineManifest(BLOB, {}, 100)
CURRENT = TimelineCopy(ROOT, COPIED, Published(COPIED, ENTRY))
WAITING = replace(CURRENT, missing_commit=Commit(200, 1))
STATES = {
    "new": (TimelineCopy(ROOT), State.NO_BASE, 0, False),
    "first base": (TimelineCopy(ROOT, COPIED), State.STREAMING, 0, True),
    "published": (CURRENT, State.STREAMING, 100, False),
    "newer base": (replace(CURRENT, newest=version(ROOT)), State.STREAMING, 100, True),
    "newer WAL": (TimelineCopy(ROOT, WITH_WAL, Published(WITH_WAL, ENTRY)), State.STREAMING, 100, True),
    "WAL ends early": (replace(CURRENT, is_base_behind=True), State.BASE_BEHIND, 100, False),
    "lost since": (replace(CURRENT, needed=LOST), State.NO_BASE, 0, False),
    "another ancestor": (replace(CURRENT, needed=CHILD), State.NO_BASE, 0, False),
    "deleted": (TimelineCopy(None, COPIED, is_base_behind=True), State.UNNEEDED, 0, False),
}


@pytest.mark.parametrize(("copy", "state", "end_lsn", "is_unpublished"), STATES.values(), ids=STATES)
def test_state_of_a_timeline(copy: TimelineCopy, state: State, end_lsn: int, is_unpublished: bool) -> None:
    assert (copy.state, copy.end_lsn, copy.has_unpublished_blobs) == (state, end_lsn, is_unpublished)


PASSES = {
    "idle": (CURRENT, 100, None, False),
    "new commit": (CURRENT, 101, Commit(101, 5), True),
    "lag counts from the oldest commit": (WAITING, 300, Commit(200, 1), True),
    "recently active": (replace(CURRENT, poll_until=6), 0, None, True),
    "no longer active": (replace(CURRENT, poll_until=5), 0, None, False),
    "deleted": (replace(WAITING, needed=None), 300, None, False),
}


@pytest.mark.parametrize(("before", "committed_lsn", "missing", "lists"), PASSES.values(), ids=PASSES)
def test_when_wal_is_listed(before: TimelineCopy, committed_lsn: int, missing: Commit | None, lists: bool) -> None:
    (copy := replace(before)).begin_pass(committed_lsn, now=5)
    assert (copy.missing_commit, copy.must_list_wal) == (missing, lists)


@pytest.mark.parametrize(
    ("end_lsn", "state", "still_lacks", "poll_until"),
    [(100, State.BASE_BEHIND, True, 0), (199, State.STREAMING, True, 60), (200, State.STREAMING, False, 60)],
)
def test_a_missing_commit_without_new_wal_needs_a_base(end_lsn: int, state: State, still_lacks: bool, poll_until: int) -> None:
    copy = replace(WAITING)
    copy.publish(Published(COPIED, TimelineManifest(BLOB, {}, end_lsn)), has_advanced=end_lsn > 100, poll_until=60)
    assert (copy.state, bool(copy.missing_commit), copy.poll_until) == (state, still_lacks, poll_until)


OBSTACLES = {
    "branch point in the base": (COPIED, version(CHILD, "root", 100), None),
    "branch point in the WAL": (WITH_WAL, version(CHILD, "root", 101), None),
    "branch point not copied": (COPIED, version(CHILD, "root", 101), Obstacle(Lack.BRANCH_POINT, "root", 101)),
    "no base": (COPIED, None, Obstacle(Lack.BASE, "child")),
    "base of another shape": (version(LOST), version(CHILD, "root"), Obstacle(Lack.BASE, "root")),
    "unknown ancestor": (COPIED, version(CHILD, "gone"), Obstacle(Lack.KNOWN_ANCESTOR, "child")),
}


@pytest.mark.parametrize(("root", "child", "expected"), OBSTACLES.values(), ids=OBSTACLES)
def test_what_holds_back_a_manifest(root: Version, child: Version | None, expected: Obstacle | None) -> None:
    assert find_obstacle({"root": ROOT, "child": CHILD}, {"root": root} | ({"child": child} if child else {})) == expected


CLUSTER, SHOP = ClusterPart("bucket", 3, STATE, NOTES, RECORDS, None), ProjectPart("shop", "shop/", BLOB, None, None)
BEFORE = Point(VERSION, 1, 9000, "bucket", 3, STATE, NOTES, RECORDS, {"p": BLOB}, {}, {})
LONG_S = MIRROR_LAG_MAX_S + 1
POINTS = {
    "no change": (CLUSTER, SHOP, None),
    "only bookkeeping": (CLUSTER._replace(log_number=4), SHOP._replace(unsettled=1), None),
    "short lag": (CLUSTER, SHOP._replace(lag_s=MIRROR_LAG_MAX_S), None),
    "long lag": (CLUSTER, SHOP._replace(lag_s=LONG_S), {"projects": {"p": BLOB}, "lagging": {"shop": 8000 - LONG_S}}),
    "no manifest yet": (CLUSTER, SHOP._replace(manifest=None, lag_s=0), {"projects": {}, "lagging": {"shop": 8000}}),
    "new manifest": (CLUSTER, SHOP._replace(manifest=OTHER), {"projects": {"p": OTHER}, "number": 2}),
    "another bucket": (CLUSTER._replace(source="new"), SHOP, {"source": "new"}),
    "new records": (CLUSTER._replace(records=OTHER), SHOP, {"records": OTHER}),
    "time never goes back": (CLUSTER._replace(notes=OTHER), SHOP, {"at": 9000}),
    "copies in progress": (
        CLUSTER._replace(state=OTHER, unsettled=1),
        SHOP._replace(unsettled=0),
        {"unsettled": {OF_CLUSTER: 1, "shop/": 0}},
    ),
}


@pytest.mark.parametrize(("cluster", "project", "expected"), POINTS.values(), ids=POINTS)
def test_next_point(cluster: ClusterPart, project: ProjectPart, expected: dict[str, object] | None) -> None:
    point = next_point(BEFORE, 2, 8000, cluster, {"p": project})
    assert (point and {name: getattr(point, name) for name in expected or ()}) == expected


def test_first_point() -> None:
    assert next_point(None, 1, 9000, CLUSTER, {"p": SHOP}) == BEFORE


@pytest.mark.parametrize(("is_any_behind", "expected"), [(False, {"1": "new"}), (True, {"1": "new", "2": "removed"})])
def test_removed_nodes_stay_while_a_manifest_is_behind(is_any_behind: bool, expected: dict[str, str]) -> None:
    earlier = {"safekeepers": {"1": "old", "2": "removed"}}
    state = cluster_state({"safekeepers": {"1": "new"}, "projects": {}}, earlier, is_any_behind=is_any_behind)
    assert state["safekeepers"] == expected and "projects" not in state
