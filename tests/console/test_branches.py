"""Schema diff, expiry, creator and bulk delete."""

import pytest
from playwright.sync_api import expect

from tests.support.site_support import Project

pytestmark = [pytest.mark.long]


def test_the_schema_diff_shows_both_sides(tab, project):
    project.sql("CREATE TABLE dropped (id int)")
    branch, same = project.add_branch("migrated"), project.add_branch("same")
    project.sql("DROP TABLE dropped; CREATE TABLE added (name text)", branch)
    tab.open(f"{project.path}/diff?branch={branch}")
    tab.click("Compare")
    expect(tab.main.locator("pre .good").filter(has_text="CREATE")).to_have_text("+CREATE TABLE public.added (")
    expect(tab.main.locator("pre .bad").filter(has_text="CREATE")).to_have_text("-CREATE TABLE public.dropped (")
    expect(tab.main).to_contain_text("+ only on migrated")
    tab.photograph("diff")
    tab.open(f"{project.path}/diff?base={same}")
    tab.click("Compare")
    expect(tab.main).to_contain_text("The schemas are the same")


def test_an_expiry_is_set_in_local_time_and_cancelled(tab, project):
    tab.open(f"{project.path}/branch?branch={project.add_branch('brief')}")
    tab.click("Set expiry")
    tab.submit("Set expiry", {"Delete at": "2099-01-02T05:30"})
    assert project.branches()["brief"]["expires_at"] == "2099-01-02T00:00:00Z"
    expect(tab.main.get_by_role("heading", level=1)).to_contain_text("expires in")
    expect(tab.main.get_by_role("button", name="Protect")).to_be_disabled()
    tab.click("Keep")
    expect(tab.main.get_by_role("button", name="Set expiry")).to_be_visible()
    assert "expires_at" not in project.branches()["brief"]


def test_a_bulk_delete_takes_children_first_and_names_what_it_could_not_delete(tab, site):
    project = Project(site, "crowded")
    project.add_branch("pr-2", parent_id=project.add_branch("pr-1"))
    parent = project.add_branch("pr-3")
    project.add_branch("pr-protected", protected=True)
    tab.open(project.path)
    tab.main.get_by_role("link", name="List").click()
    tab.click("Select all")
    tab.page.get_by_label("Search name or creator").fill("pr-")
    expect(tab.main.get_by_role("button", name="Delete selected")).to_be_disabled()
    tab.click("Select all")
    tab.photograph("branch-list")
    tab.click("Delete 3 branches")
    tab.photograph("bulk-delete")
    project.add_branch("unselected", parent_id=parent)
    tab.submit("Delete 3 branches", {"to confirm": "delete 3"})
    expect(tab.dialog).to_contain_text("branch pr-3 has children")
    assert set(project.branches()) == {"main", "pr-3", "unselected", "pr-protected"}


def test_branches_are_found_by_their_creator(tab, site):
    def with_one_creator(route):
        """One key makes all branches of a test, and none is from before creators were recorded."""
        answer = route.fetch().json()
        for branch in answer["branches"]:
            branch.pop("created_by", None)
            branch |= {"created_by": {"name": "Deploy job"}} if branch["name"] == "preview" else {}
        route.fulfill(json=answer)

    project = Project(site, "shared")
    project.add_branch("preview")
    tab.page.route(lambda url: "/branches?" in url, with_one_creator)
    tab.open(f"{project.path}/branches?view=list")
    tab.page.get_by_label("Search name or creator").fill("deploy")
    expect(tab.main.locator("tbody tr")).to_contain_text(["by Deploy job"])
    expect(tab.main.locator("tbody tr")).to_have_count(1)
    tab.main.get_by_role("link", name="preview").click()
    expect(tab.main.get_by_role("region", name="Details")).to_contain_text("Created byDeploy job")
