"""Restores and short-lived branches leave nothing behind. The rules are the real ones; time and nodes are simulated."""

from types import SimpleNamespace

import msgspec
import pytest

from neon_services.control_plane.api.services import add_operation
from neon_services.control_plane.nodes.heartbeats import NOTHING_SEEN
from neon_services.control_plane.reconcile import plans
from neon_services.control_plane.reconcile.chains import SHARED_CHAIN_MIN, forget_ancestor, to_detach
from neon_services.control_plane.reconcile.removal import delete_branch, expire_branches
from neon_services.control_plane.state.history import replace_timeline
from neon_services.control_plane.state.model import Branch, Endpoint, Pageserver, Project, State, Timeline
from neon_services.control_plane.state.usage import ProjectUsage
from neon_services.protocols.usage import Counters, Meter

DAY = 86400


@pytest.fixture
def world(monkeypatch):
    project = Project("p", "t", 15, 1, 1, 1, attached_generation=1)
    project.timelines["root"] = Timeline([1], created_at=1, ready=True)
    project.branches["main"] = Branch("main", "root", 1, 1, default=True)
    world = SimpleNamespace(state=State({1: Pageserver("h", 1, "h", 2)}, projects={"p": project}), project=project, now=1)
    monkeypatch.setattr(plans, "time", SimpleNamespace(time=lambda: world.now))
    return world


def wait(world, seconds):
    """How many timelines were detached meanwhile."""
    detached = 0
    for _ in range(4):
        world.now += seconds / 4
        expire_branches(world.state, world.now)
        if timeline := to_detach(world.project, world.now):
            forget_ancestor(world.state, "p", timeline, 1)
            detached += 1
        steps = plans.plan_later(world.state, "p", NOTHING_SEEN, world.now)
        plans.mark(world.state, "p", steps, {}, plans.unfinished(world.project))
    return detached


def child_of(world, branch, name):
    world.project.timelines[name] = Timeline(
        [1], ancestor=world.project.branches[branch].timeline, created_at=world.now, ready=True
    )
    return name


def restore(world, branch, number):
    replace_timeline(world.project, world.project.branches[branch], child_of(world, branch, f"t{number}"), world.now)


def test_a_daily_restore_keeps_only_the_timelines_of_its_retention(world):
    world.project.timelines["root"].is_copy, world.project.timelines["root"].masking_rules = True, []
    for number in range(300):
        restore(world, "main", number)
        wait(world, DAY)
        assert {f"t{kept}" for kept in range(max(0, number - 6), number + 1)} <= world.project.timelines.keys()
        assert len(world.project.timelines) <= 9
    for _ in range(9):
        wait(world, DAY)
    assert list(world.project.timelines) == ["t299"]
    assert world.project.copied_root("t299").masking_rules == [], "it is still a masked branch"


def test_a_child_does_not_copy_its_parent_for_one_timeline(world):
    world.project.branches["dev"] = Branch("dev", child_of(world, "main", "dev"), 1, 1, parent="main")
    detached = []
    for number in range(SHARED_CHAIN_MIN):
        restore(world, "dev", number)
        detached.append(wait(world, 40 * DAY))
    assert detached == [0] * (SHARED_CHAIN_MIN - 1) + [1]


def test_a_kept_branch_and_a_newer_attachment_prevent_it(world):
    restore(world, "main", 0)
    forget_ancestor(world.state, "p", "t0", 0)
    world.project.branches["kept"] = Branch("kept", "root", 1, 1)
    assert not wait(world, 40 * DAY) and world.project.timelines["t0"].ancestor == "root"


def test_a_restore_from_an_old_snapshot_can_be_undone_for_the_whole_retention(world):
    snapshot = child_of(world, "main", "snapshot")
    world.project.snapshots["s"] = Branch("s", snapshot, 1, 1)
    wait(world, 10 * DAY)
    world.project.timelines["new"] = Timeline([1], ancestor=snapshot, created_at=world.now, ready=True)
    replace_timeline(world.project, world.project.branches["main"], "new", world.now)
    assert [wait(world, 6 * DAY), wait(world, 2 * DAY)] == [0, 1]


@pytest.mark.long
def test_nothing_grows_with_branches_that_come_and_go(world):
    project, usage, sizes = world.project, ProjectUsage(), []
    for number in range(30_000):
        name = f"b{number:05}"
        project.branches[name] = Branch(name, child_of(world, "main", name), world.now, world.now, parent="main")
        project.endpoints[name] = Endpoint(name, "host", world.now, world.now)
        add_operation(project, "create_branch", branch=name)
        usage.add(name, Meter("p", name, Counters(written_bytes=1), world.now))
        delete_branch(project, name)
        if number % 20 == 19:
            wait(world, DAY)
            usage.settle(project, world.now)
        if number % 10_000 == 9_999:
            sizes.append(len(msgspec.json.encode((project, usage))))
    assert max(sizes) < 1.05 * sizes[0] and usage.total.written_bytes == 30_000
    assert list(project.timelines) == ["root"] and not project.departed


def test_branches_of_existing_timelines_are_created_side_by_side(world):
    world.project.timelines |= {f"t{n}": Timeline([1], ancestor="t0" if n == 10 else "root") for n in range(12)}
    world.project.branches |= {i: Branch(i, i, 1, 1) for i in world.project.timelines}
    assert list(map(len, plans.side_by_side(world.project, plans.plan(world.project)))) == [8, 2, 1, 1]
