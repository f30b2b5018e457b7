"""What the modules decide, without a cluster; each plan is also cut off after every step and asked for again."""

from collections.abc import Callable
from functools import partial
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest

START = "0/16B9188"


@pytest.fixture(scope="module")
def timeline(load: Callable[[str], ModuleType]) -> ModuleType:
    return load("library/neon_timeline.py")


@pytest.fixture(scope="module")
def tenant(load: Callable[[str], ModuleType]) -> ModuleType:
    return load("library/neon_tenant.py")


class World:
    """A pageserver and three safekeepers, as dictionaries."""

    def __init__(self, module: ModuleType) -> None:
        self.module = module
        self.pageserver: dict[str, Any] | None = None
        self.members: dict[int, dict[str, Any] | None] = {1: None, 2: None, 3: None}
        self.offloaded = "0/0"

    def plan(self) -> list[Any]:
        offloaded = "0/0" if any(self.members.values()) else self.offloaded
        return self.module.plan(self.pageserver, self.members, {"new_timeline_id": "b" * 32, "pg_version": 15}, offloaded)

    def carry_out(self, step: Any) -> None:
        if isinstance(step, self.module.CreateOnPageserver):
            self.pageserver = {"last_record_lsn": START, "pg_version": 15}
        elif isinstance(step, self.module.CreateOnSafekeeper):
            assert self.pageserver is not None, "a safekeeper learns where the timeline starts from the pageserver"
            self.register(step.node_id, step.start_lsn or self.pageserver["last_record_lsn"])
        elif isinstance(step, self.module.RestoreOnSafekeeper):
            self.register(step.node_id, START, self.offloaded)
            history = [{"term": 0, "lsn": START}, {"term": 1_800_000_000, "lsn": self.offloaded}]
            self.members[step.node_id] |= {"acceptor_state": {"term_history": history}}  # type: ignore[operator]
        else:
            donor = self.members[step.donors[0]]
            assert donor is not None
            self.members[step.node_id] = dict(donor)

    def register(self, node_id: int, start: str, flush: str | None = None) -> None:
        self.members[node_id] = {"timeline_start_lsn": start, "flush_lsn": flush or start, "commit_lsn": flush or start}


def test_a_new_timeline_is_made_and_registered_everywhere(timeline: ModuleType) -> None:
    world = World(timeline)
    for step in world.plan():
        world.carry_out(step)
    assert world.plan() == []
    assert {status["timeline_start_lsn"] for status in world.members.values() if status} == {START}


@pytest.mark.parametrize("done", range(5))
def test_a_run_cut_off_anywhere_is_finished_by_the_next(timeline: ModuleType, done: int) -> None:
    world = World(timeline)
    for step in world.plan()[:done]:
        world.carry_out(step)
    for step in world.plan():
        assert not isinstance(step, timeline.PullToSafekeeper)
        world.carry_out(step)
    assert world.plan() == []
    assert {status["timeline_start_lsn"] for status in world.members.values() if status} == {START}


def test_a_member_that_lost_its_disk_gets_the_wal_from_the_others(timeline: ModuleType) -> None:
    world = World(timeline)
    world.pageserver = {"last_record_lsn": "0/2000000", "pg_version": 15}
    world.register(1, START, "0/2000000")
    world.register(3, START, "0/1F00000")
    assert world.plan() == [timeline.PullToSafekeeper(2, (1, 3))]


@pytest.mark.parametrize("done", range(4))
def test_a_timeline_that_all_have_lost_comes_back_from_the_bucket(timeline: ModuleType, done: int) -> None:
    """Also when the run that restores it is cut off."""
    world = World(timeline)
    world.pageserver = {"last_record_lsn": START, "pg_version": 15}
    world.offloaded = "0/2000000"
    assert world.plan() == [
        timeline.RestoreOnSafekeeper(1),
        timeline.PullToSafekeeper(2, (1,)),
        timeline.PullToSafekeeper(3, (1,)),
    ]
    for step in world.plan()[:done]:
        world.carry_out(step)
    for step in world.plan():
        world.carry_out(step)
    assert world.plan() == []
    assert {status["flush_lsn"] for status in world.members.values() if status} == {"0/2000000"}


def test_a_timeline_with_wal_is_not_made_anew_on_the_pageserver(timeline: ModuleType) -> None:
    world = World(timeline)
    world.offloaded = "0/2000000"
    with pytest.raises(timeline.TimelineError, match="WAL up to 0/2000000, so it is not new"):
        world.plan()


def test_a_restored_timeline_that_was_written_to_is_no_cut_off_run(timeline: ModuleType) -> None:
    world = World(timeline)
    world.pageserver = {"last_record_lsn": "0/2000008", "pg_version": 15}
    world.offloaded = "0/2000000"
    world.carry_out(timeline.RestoreOnSafekeeper(1))
    with pytest.raises(timeline.TimelineError, match="safekeepers 2, 3 of 3 lack the timeline"):
        world.plan()


@pytest.mark.parametrize("change", [{"generation": 1}, {"generation": 4}, {"new_members": [{"id": 1}, {"id": 2}, {"id": 3}]}])
def test_members_are_changed_by_nobody_in_passing(timeline: ModuleType, change: dict[str, Any]) -> None:
    """Two memberships of one generation could each have a quorum that does not know of the other."""
    world = World(timeline)
    world.pageserver = {"last_record_lsn": START, "pg_version": 15}
    members = [{"id": node_id} for node_id in ((1, 2, 3) if "new_members" in change else (1, 2))]
    for node_id in (1, 2):
        world.register(node_id, START)
        world.members[node_id] |= {"mconf": {"generation": 1, "members": members, "new_members": None} | change}  # type: ignore[operator]
    with pytest.raises(timeline.TimelineError, match="migrate --row FILE --to 1,2,3"):
        world.plan()


def test_when_a_majority_lost_its_disks_a_person_decides(timeline: ModuleType) -> None:
    world = World(timeline)
    world.pageserver = {"last_record_lsn": "0/2000000", "pg_version": 15}
    world.register(1, START, "0/2000000")
    with pytest.raises(timeline.TimelineError, match="safekeepers 2, 3 of 3 lack the timeline"):
        world.plan()


def test_a_member_is_never_registered_later_than_the_others(timeline: ModuleType) -> None:
    world = World(timeline)
    world.pageserver = {"last_record_lsn": "0/2000000", "pg_version": 15}
    world.register(1, START)
    assert world.plan() == [timeline.CreateOnSafekeeper(2, START), timeline.CreateOnSafekeeper(3, START)]


def test_safekeepers_without_a_pageserver_are_not_overwritten(timeline: ModuleType) -> None:
    world = World(timeline)
    world.register(2, START)
    with pytest.raises(timeline.TimelineError, match="safekeepers 2 have the timeline"):
        world.plan()


def test_lsns_are_numbers(timeline: ModuleType) -> None:
    assert timeline.lsn("1/0") == 1 << 32
    assert timeline.lsn("0/FFFFFFFF") < timeline.lsn("1/0")


def test_bodies(timeline: ModuleType) -> None:
    params = {"timeline_id": "b", "ancestor_timeline_id": None, "ancestor_start_lsn": None, "pg_version": 15}
    assert timeline.creation_body(params) == {"new_timeline_id": "b", "pg_version": 15}
    params |= {"ancestor_timeline_id": "a", "ancestor_start_lsn": "0/1"}
    assert timeline.creation_body(params) == {
        "new_timeline_id": "b",
        "ancestor_timeline_id": "a",
        "ancestor_start_lsn": "0/1",
    }
    member = {"name": "sk1", "id": 1, "host": "h", "pg_port": 5454, "http_port": 7676}
    assert timeline.membership({"generation": 1, "safekeepers": [member]}) == {
        "generation": 1,
        "members": [{"id": 1, "host": "h", "pg_port": 5454}],
        "new_members": None,
    }


def test_a_tenant_is_attached_once(tenant: ModuleType) -> None:
    desired = tenant.location(1, {"gc_horizon": 5})
    assert tenant.plan(None, desired) == desired
    assert tenant.plan({"mode": "Detached"}, desired) == desired
    assert tenant.plan({**desired, "tenant_conf": {"gc_horizon": 5, "pitr_interval": None}}, desired) is None
    assert tenant.plan({**desired, "tenant_conf": {}}, desired) == desired
    assert tenant.plan({**desired, "mode": "AttachedStale"}, desired) == desired


def test_a_generation_never_goes_back(tenant: ModuleType) -> None:
    assert tenant.plan(tenant.location(3, {}), tenant.location(2, {})) is None
    assert tenant.plan(tenant.location(3, {}), tenant.location(2, {"gc_horizon": 5})) == tenant.location(3, {"gc_horizon": 5})
    assert tenant.plan(tenant.location(1, {}), tenant.location(2, {})) == tenant.location(2, {})


def test_a_new_attachment_is_above_all_that_have_written(tenant: ModuleType) -> None:
    scan = {"shards": [{"tenant_shard_id": "a", "generation": 7}]}
    for current in (None, {"mode": "Detached"}, {"mode": "Secondary", "generation": None}):
        assert tenant.plan(current, tenant.location(1, {}), tenant.used_generation(scan)) == tenant.location(8, {})
        assert tenant.plan(current, tenant.location(9, {}), tenant.used_generation(scan)) == tenant.location(9, {})
    assert tenant.used_generation(None) == 0


@pytest.fixture(scope="module")
def adoption(load: Callable[[str], ModuleType]) -> ModuleType:
    return load("library/neon_adoption.py")


def test_a_tenant_is_adopted_as_it_is(adoption: ModuleType) -> None:
    """A generation or a membership that is not the real one would cut the tenant off from its data."""
    assert adoption.location({"mode": "AttachedSingle", "generation": 7}, 7, 1) == {"attached": True, "generation": 7}
    assert adoption.location(None, 7, 1) == {"attached": False, "generation": 8}
    assert adoption.location(None, 0, 3) == {"attached": False, "generation": 3}
    moved = {"mconf": {"generation": 4, "members": [{"id": 5}, {"id": 2}, {"id": 3}], "new_members": None}}
    older = {"mconf": {"generation": 1, "members": [{"id": 1}, {"id": 2}, {"id": 3}], "new_members": None}}
    assert adoption.members([older, moved, None], [1, 2, 3]) == {"safekeepers": [2, 3, 5], "safekeepers_generation": 4}
    assert adoption.members([None, None, None], [1, 2, 3]) == {"safekeepers": [1, 2, 3], "safekeepers_generation": 1}
    with pytest.raises(adoption.AdoptionError, match="finish that first"):
        adoption.members([older, {"mconf": moved["mconf"] | {"new_members": [{"id": 1}]}}], [1, 2, 3])


def test_only_what_is_new_is_adopted(adoption: ModuleType) -> None:
    tenant = {"id": "a", "timelines": [{"id": "b"}, {"id": "c"}]}
    known = {"tenant_id": "a", "fixed": True, "timelines": ["c", "b", "made-by-a-user"]}
    assert adoption.is_due(tenant, None, fixed=True)
    assert not adoption.is_due(tenant, known, fixed=True)
    assert adoption.is_due(tenant, known, fixed=False)
    assert adoption.is_due(tenant, known | {"timelines": ["b"]}, fixed=True)


def test_nodes_are_registered_when_they_are_new_or_elsewhere(load: Callable[[str], ModuleType]) -> None:
    nodes = load("library/neon_nodes.py")
    node = {"id": 1, "host": "10.0.0.1", "port": 5454, "http_port": 7676, "zone": "a"}
    assert nodes.plan([], [node]) == [node]
    assert nodes.plan([node | {"scheduling": "draining"}], [node]) == []
    assert nodes.plan([node | {"host": "10.0.0.2"}], [node]) == [node]
    assert nodes.request("safekeepers", node) == (
        "/control/v1/safekeeper/1",
        {"host": "10.0.0.1", "port": 5454, "http_port": 7676, "availability_zone_id": "a"},
    )


def test_a_dead_node_that_the_inventory_has_forgotten_is_named(load: Callable[[str], ModuleType]) -> None:
    """Nobody watches it any more, and its timelines have one copy less."""
    nodes = load("library/neon_nodes.py")
    assert nodes.unlisted([{"id": 1}, {"id": 4}], [{"id": 1}, {"id": 2}]) == [4]
    assert nodes.unlisted([{"id": 1}], []) == []


def test_a_node_comes_back_into_service_when_its_removal_was_given_up(load: Callable[[str], ModuleType]) -> None:
    nodes = load("library/neon_nodes.py")
    known = [{"id": 1, "scheduling": "draining"}, {"id": 2, "scheduling": "active"}, {"id": 3, "scheduling": "draining"}]
    assert nodes.drained(known, [{"id": 1}, {"id": 2}]) == [1]
    assert nodes.reason(False, end=False) is None
    assert nodes.RESUME.keys() == {"pageservers", "safekeepers", "compute_hosts"}
    assert "nodes_end_draining=true" in nodes.reason(None, end=False)
    assert nodes.reason(None, end=True) is None
    assert "remove_host.yml is removing it" in nodes.reason(True, end=True)


def test_a_copied_inventory_does_not_take_the_bucket_of_a_living_cluster(load: Callable[[str], ModuleType]) -> None:
    users = partial(load("library/s3_bucket.py").users, where="bucket b")
    assert users([], ["10.0.0.2", "10.0.0.1"], take_over=False) == ["10.0.0.1", "10.0.0.2"]
    assert users(["10.0.0.1", "10.0.0.2"], ["10.0.0.2", "10.0.0.3"], take_over=False) == ["10.0.0.2", "10.0.0.3"]
    with pytest.raises(Exception, match=r"pageservers 10.0.0.1, and none of them.*recover.yml"):
        users(["10.0.0.1"], ["10.9.0.1"], take_over=False)
    assert users(["10.0.0.1"], ["10.9.0.1"], take_over=True) == ["10.9.0.1"]


def test_the_bucket_keeps_which_cluster_has_it(load: Callable[[str], ModuleType]) -> None:
    module = load("library/s3_bucket.py")
    objects: dict[str, bytes] = {"p/cluster.json": b'{"pageservers": ["10.0.0.1"], "hosts": ["10.0.0.1"]}'}
    client = SimpleNamespace(put_object=lambda Bucket, Key, Body, **_: objects.update({Key: Body}))
    module.fetch = lambda store, name: objects.get(f"p/{name}", b"")

    def note(epoch: int, host: str = "10.0.0.1", *, take_over: bool = False) -> bool:
        given = {"bucket": "b", "prefix": "p/", "pageservers": [host], "hosts": [host], "password_key": "", "runs": True}
        return bool(module.note_users(client, given | {"epoch": epoch, "take_over": take_over}))

    assert note(1) and not note(1)
    with pytest.raises(module.BucketError, match="all its services would stop"):
        note(2)
    assert note(2, "10.9.0.1", take_over=True) and not note(2, "10.9.0.1", take_over=True) and not note(2, "10.9.0.1")
    with pytest.raises(module.BucketError, match="recovered on other hosts"):
        note(1)
    for edited in (b'{"pageservers": ["10.9.0.1"],}', b"[]"):
        objects["p/cluster.json"] = edited
        with pytest.raises(module.BucketError, match=r"cluster.json there is not a JSON object .*: correct it"):
            note(2)
    del objects["p/cluster.json"]
    module.has_pages = lambda store: True
    assert note(2, "10.9.0.1")
    assert objects == {"p/cluster.json": b'{"pageservers": ["10.9.0.1"], "hosts": ["10.9.0.1"]}', "p/cluster_epoch": b"2"}


def test_a_recovery_that_is_cut_off_never_leaves_old_hosts_writing(load: Callable[[str], ModuleType]) -> None:
    module = load("library/s3_bucket.py")
    written: list[str] = []
    client = SimpleNamespace(put_object=lambda Bucket, Key, Body, **_: written.append(Key))
    module.fetch = lambda store, name: b""
    given = {"bucket": "b", "prefix": "", "pageservers": [], "hosts": [], "password_key": "", "runs": False}
    assert module.note_users(client, given | {"epoch": 2, "take_over": True})
    assert written == ["cluster_epoch", "cluster.json"]
