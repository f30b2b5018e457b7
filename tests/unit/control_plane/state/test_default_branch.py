"""Two branches never run the jobs at once."""

import pytest

from neon_services.control_plane.state.catalog_changes import due_changes, settle
from neon_services.control_plane.state.default_branch import set_default
from neon_services.control_plane.state.model import Branch, Project, Refused, Timeline
from neon_services.protocols.catalogs import Outcome


def project_with_child():
    project = Project("shop", "tenant", 15, 1, 1, 1)
    project.timelines = {name: Timeline([1], created_at=1, ready=True) for name in ("main", "child")}
    project.branches = {"main": Branch("main", "main", 1, 1, default=True), "child": Branch("child", "child", 1, 1, "main")}
    return project


def actions(project):
    return [[change.action for change in due_changes(project, branch)] for branch in project.branches.values()]


def test_the_new_default_waits_until_the_former_one_has_paused_its_jobs():
    project = project_with_child()
    pause = set_default(project, "child")["main"]
    pause.operation = "operation"
    assert actions(project) == [["stop_acting"], []]
    settle(project, project.branches["main"], {pause.number: Outcome()})
    assert actions(project) == [[], ["start_acting"]]
    assert set_default(project, "child") == {}


def test_only_a_protected_branch_takes_over_from_a_protected_one():
    project = project_with_child()
    project.branches["main"].protected = True
    with pytest.raises(Refused, match="protect it first"):
        set_default(project, "child")
    assert project.branches["main"].default and actions(project) == [[], []]
    project.branches["child"].protected = True
    assert set_default(project, "child").keys() == {"main", "child"}


def test_a_default_that_an_earlier_release_has_chosen_gets_the_jobs_when_it_is_chosen_again():
    project = project_with_child()
    project.branches["main"].default, project.branches["child"].default = False, True
    assert [project.acts(branch) for branch in project.branches.values()] == [True, False]
    set_default(project, "child")
    assert actions(project) == [["stop_acting"], ["start_acting"]]
