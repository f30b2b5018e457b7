"""How much can be made by the API."""

from collections.abc import Callable

import pytest

from neon_services.control_plane.api.limits import Limits
from neon_services.control_plane.state.drafts import make_draft
from neon_services.control_plane.state.model import Branch, Endpoint, Project, Refused, State


def a_project(branches: int, units: float) -> Project:
    project = Project("p", "t", 15, 1, 1, pageserver=1)
    project.branches = {f"b{number}": Branch("b", "t", 1, 1) for number in range(branches)}
    project.endpoints["e"] = Endpoint("b0", "ch", 1, 1, compute_units=units)
    return project


def _add_branch(state: State) -> None:
    state.projects["p"].branches["more"] = Branch("more", "t", 1, 1)


def _add_snapshot(state: State) -> None:
    state.projects["p"].snapshots["more"] = Branch("more", "t", 1, 1)


def _grow(state: State) -> None:
    state.projects["p"].endpoints["e"].compute_units *= 2


def _add_project(state: State) -> None:
    state.projects["q"] = a_project(1, 1)


@pytest.mark.parametrize("change", [_add_branch, _add_snapshot, _grow, _add_project])
def test_there_may_be_so_much_and_no_more(change: Callable[[State], None]) -> None:
    for limits, may in ((Limits(2, 3, 4), True), (Limits(1, 2, 2), False)):
        before = State(projects={"p": a_project(2, 2)})
        draft = make_draft(before)
        change(draft)
        if may:
            limits.check(before, draft, "p")
        else:
            with pytest.raises(Refused, match=r"limit of \d+ .* is reached|may have 2 compute units"):
                limits.check(before, draft, "p")


def test_what_there_was_before_the_limits_can_still_be_changed() -> None:
    before = State(projects={"p": a_project(9, 9), "q": a_project(9, 9)})
    draft = make_draft(before)
    draft.projects["p"].name = "other"
    del draft.projects["p"].branches["b8"]
    Limits(1, 1, 1).check(before, draft, "p")
