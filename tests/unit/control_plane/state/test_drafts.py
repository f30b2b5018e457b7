"""Drafts: a decision costs what it changes, whatever there is."""

import copy
import tracemalloc
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from neon_services.control_plane.api.branches import Point, branch_off
from neon_services.control_plane.state import drafts
from neon_services.control_plane.state.drafts import make_draft, patch_of, state_after
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.merge_patch import apply_patch
from neon_services.control_plane.state.model import Branch, Endpoint, Pageserver, Project, Role, Safekeeper, State, Timeline
from neon_services.ground.remote_storage import LocalFsStorage


def a_project(number: int) -> Project:
    branch = Branch("main", "first", 1, 1, default=True, roles={"me": Role(1, 1)})
    return Project(
        f"p{number}",
        f"t{number}",
        15,
        1,
        1,
        pageserver=1,
        timelines={"first": Timeline([1, 2, 3], ready=True)},
        branches={"b": branch},
        endpoints={"e": Endpoint("b", "ch", 1, 1)},
    )


def a_state(projects: int) -> State:
    return State(
        pageservers={i: Pageserver(f"ps{i}", 6400, f"ps{i}", 9898) for i in (1, 2)},
        safekeepers={i: Safekeeper(f"sk{i}", 5454, 7676) for i in (1, 2, 3)},
        projects={f"p{number}": a_project(number) for number in range(projects)},
    )


def _forget_all(state: State) -> None:
    for project_id in list(state.projects):
        del state.projects[project_id]


#: What rules do to drafts, in all the ways in which a map can be used.
CHANGES: list[Callable[[State], object]] = [
    lambda state: state.projects["p0"].branches["b"].roles.update(you=Role(2, 2)),
    lambda state: [setattr(project, "name", "other") for project in state.projects.values()],
    lambda state: [project.timelines.clear() for _, project in state.projects.items()],
    lambda state: state.projects.get("p1", a_project(1)).endpoints.pop("e", None),
    lambda state: state.projects.pop("p0", None),
    lambda state: state.projects.setdefault("p9", a_project(9)).branches.clear(),
    lambda state: state.projects.update(p1=a_project(7)),
    lambda state: setattr(state.pageservers[2], "zone", "b"),
    lambda state: state.pageservers.pop(1, None),
    lambda state: state.safekeepers.update({7: Safekeeper("sk7", 5454, 7676)}),
    lambda state: state.projects["p0"].branches.update(c=Branch("other", "first", 2, 2), a=Branch("third", "first", 3, 3)),
    lambda state: state.projects["p0"].branches.pop("b"),
    lambda state: state.projects["p0"].branches["b"].roles.pop("me"),
    lambda state: setattr(state.projects["p0"].branches["b"], "default", False),
    _forget_all,
]


@given(st.lists(st.sampled_from(CHANGES), max_size=6))
def test_a_draft_is_as_good_as_a_copy(changes: list[Callable[[State], object]]) -> None:
    before = a_state(2)
    untouched, whole, draft = copy.deepcopy(before), copy.deepcopy(before), make_draft(before)
    for change in changes:
        try:
            change(whole)
        except KeyError:
            with pytest.raises(KeyError):
                change(draft)
        else:
            change(draft)
    document, patch = msgspec.to_builtins(before, str_keys=True), patch_of(draft)
    after = state_after(before, apply_patch(document, patch), patch)
    assert after == whole == msgspec.convert(apply_patch(document, patch), State, str_keys=True)
    assert before == untouched
    assert (patch == {}) == (whole == before)


def test_the_old_way_to_say_that_nothing_is_left_is_understood() -> None:
    before = a_state(1)
    document = apply_patch(msgspec.to_builtins(before, str_keys=True), {"projects": None})
    assert state_after(before, document, {"projects": None}).projects == {}


@pytest.mark.parametrize("projects", [10, 300])
async def test_a_decision_costs_what_it_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, projects: int) -> None:
    log, copies = ControlLog(LocalFsStorage(tmp_path), writer="cp"), list[object]()
    await log.decide("begin", lambda state: state.projects.update(a_state(projects).projects))
    await log.decide("nodes", lambda state: state.safekeepers.update(a_state(0).safekeepers))
    before, original = log.state, drafts._copy
    monkeypatch.setattr(drafts, "_copy", lambda entry: copies.append(entry) or original(entry))

    def branch(state: State) -> None:
        project = state.projects["p3"]
        branch_off(state, project, project.branches["b"], Point("first", ""))

    await log.decide("branch", branch)
    assert sum(isinstance(entry, Project) for entry in copies) == 1
    after = log.state.projects
    assert [i for i, project in after.items() if project is not before.projects[i]] == ["p3"]
    assert after["p3"].timelines["first"] is before.projects["p3"].timelines["first"]


async def test_what_a_decision_does_not_touch_is_not_built_again(tmp_path: Path) -> None:
    """Bytes tell it on any machine: a project takes thousands, and its place in a map less than a hundred."""

    async def peak(projects: int) -> int:
        log = ControlLog(LocalFsStorage(tmp_path / str(projects)), writer="cp")
        await log.decide("begin", lambda state: state.projects.update(a_state(projects).projects))
        await log.decide("nodes", lambda state: state.safekeepers.update(a_state(0).safekeepers))  # the last is read again
        tracemalloc.start()
        try:
            await log.decide("rename", lambda state: setattr(state.projects["p3"], "name", "other"))
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    few, many = await peak(100), await peak(2100)
    print(f"{(many - few) / 2000:.0f} bytes for each further project")
    assert many - few < 2000 * 600
