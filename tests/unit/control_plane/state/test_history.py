"""How long replaced and deleted histories stay, and the migration of the parents that earlier releases moved."""

import random

import pytest

from neon_services.control_plane.api.limits import Limits
from neon_services.control_plane.reconcile.removal import any_expired, delete_project, delete_recoverably, expire_branches
from neon_services.control_plane.state.history import end_predecessor, replace_timeline, timeline_at
from neon_services.control_plane.state.model import Branch, Project, Refused, State, Timeline
from tests.harness import seeds

DAY = 86400


def make_project(retention_days=7):
    project = Project("p", "t", 15, 1, 1, 1, history_retention_s=retention_days * DAY)
    add_branch(project, "main", 1).default = True
    return project


def add_timeline(project, now):
    project.timelines[name := f"t{len(project.timelines)}"] = Timeline([1], created_at=now, ready=True)
    return name


def add_branch(project, name, now, parent=""):
    project.branches[name] = Branch(name, add_timeline(project, now), now, now, parent=parent)
    return project.branches[name]


def unwanted_at(project, now):
    expire_branches(State(projects={"p": project}), now)
    return project.unwanted_timelines()


@pytest.mark.parametrize("days", [1, 7, 30])
def test_replaced_and_deleted_histories_stay_for_the_retention_period(days):
    project = make_project(days)
    replace_timeline(project, project.branches["main"], add_timeline(project, 100), 100)
    for number in range(300):
        add_branch(project, f"ci{number}", 50, "main")
        delete_recoverably(project, f"ci{number}", 100)
    assert unwanted_at(project, 99 + days * DAY) == []
    assert len(unwanted_at(project, 100 + days * DAY)) == 301


def test_a_deleted_project_stays_for_the_retention_period():
    project = make_project(30)
    delete_project(project, 100)
    assert unwanted_at(project, 99 + 30 * DAY) == [] and unwanted_at(project, 100 + 30 * DAY) == ["t0"]


def test_a_branch_that_is_deleted_during_its_restore_keeps_its_history():
    project = make_project()
    branch = add_branch(project, "dev", 2, "main")
    replace_timeline(project, branch, add_timeline(project, 3), 3)
    project.timelines[branch.timeline].ready = False
    delete_recoverably(project, "dev", 4)
    assert unwanted_at(project, 5) == []


def test_the_old_timeline_covers_the_commits_until_its_compute_has_stopped():
    project = make_project()
    main = project.branches["main"]
    replace_timeline(project, main, add_timeline(project, 100), 100)
    end_predecessor(project, main.timeline, 103)
    assert [timeline_at(project, main, moment) for moment in (102, 103)] == ["t0", "t1"]


def test_the_limit_of_histories_refuses_instead_of_deleting(monkeypatch):
    monkeypatch.setattr(Limits, "histories_limit", 1)
    before, after = make_project(), make_project()
    replace_timeline(after, after.branches["main"], add_timeline(after, 2), 2)
    with pytest.raises(Refused, match="hard_delete"):
        Limits().check(State(projects={"p": before}), State(projects={"p": after}), "p")


def restore_as_released(project, branch_id, now, *, records_timelines):
    """What the releases from 0.2.0 to 0.7.0 wrote. Only 0.2.0 recorded no former timelines."""
    branch, kept_id = project.branches[branch_id], f"kept{now}"
    project.branches[kept_id] = Branch(
        kept_id, branch.timeline, now, now, branch.parent, last_reset_at=branch.last_reset_at,
        former_timelines=dict(branch.former_timelines),
    )  # fmt: skip
    replace_timeline(project, branch, add_timeline(project, now), now)
    for child in project.children_of(branch_id):
        project.branches[child].parent = kept_id
    branch.parent, branch.last_reset_at = kept_id, now
    if not records_timelines:
        branch.former_timelines = {}
    return kept_id


@pytest.mark.parametrize("records_timelines", [True, False])
def test_branches_get_back_the_parents_that_they_were_created_from(records_timelines):
    chance = random.Random(seeds.current())
    for _ in range(300):
        project, parents, histories = make_project(), {"main": ""}, {"main": []}
        for now in range(2, 12):
            branch_id = chance.choice([i for i in parents if records_timelines or not i.startswith("kept")])
            if chance.random() < 0.5:
                add_branch(project, f"b{now}", now, branch_id)
                parents[f"b{now}"], histories[f"b{now}"] = branch_id, []
            else:
                timeline = project.branches[branch_id].timeline
                kept_id = restore_as_released(project, branch_id, now, records_timelines=records_timelines)
                parents[kept_id], histories[kept_id] = parents[branch_id], [*histories[branch_id]]
                histories[branch_id].append(timeline)
        assert unwanted_at(project, 20) == [] and not any_expired(State(projects={"p": project}), 20)
        assert {i: branch.parent for i, branch in project.branches.items()} == parents
        assert {i: list(branch.former_timelines) for i, branch in project.branches.items()} == histories
