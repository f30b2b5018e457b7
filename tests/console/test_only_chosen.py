"""The console changes only what the user saw and chose, and a repeated click or request acts once."""

import pytest
from playwright.sync_api import expect

from tests.support.site_support import Project

pytestmark = [pytest.mark.long]

DAY_S = 86400


def test_stale_settings_keep_what_others_have_saved(tab, site):
    project = Project(site, "stale")
    tab.open(f"{project.path}/settings")
    others = {"quota": {"branches_limit": 9}, "allowed_ips": {"ips": ["127.0.0.1"]}}
    project.api("PATCH", "", {"project": {"history_retention_seconds": 30 * DAY_S, "settings": others}})
    tab.main.get_by_label("Name").fill("renamed")
    tab.click("Edit quotas")
    tab.submit("Save", {"Size of each branch": "2"})
    expect(tab.row("Branches and snapshots")).to_contain_text("9")
    tab.main.get_by_label("Allowed IP").fill("127.0.0.2")
    tab.click("Save")
    expect(tab.main.get_by_role("alert")).to_contain_text("Someone has changed the allowed IP addresses")
    tab.main.get_by_label("Allowed IP").fill("")
    tab.main.get_by_label("Days of history").fill("14")
    tab.click("Save")
    expect(tab.dialog).to_contain_text("History older than 14 days is deleted")
    tab.click("Cancel", tab.dialog)
    tab.main.get_by_label("Days of history").fill("7")
    tab.click("Save")
    expect(tab.main.get_by_label("Days of history")).to_have_value("30")
    saved = project.api("GET")["project"]
    assert (saved["name"], saved["settings"]["allowed_ips"]["ips"]) == ("renamed", ["127.0.0.1"])
    assert saved["settings"]["quota"]["logical_size_bytes"] == 2 << 30


def test_a_stale_list_does_not_replace_a_newer_one(tab, project):
    tab.open(f"{project.path}/snapshots")
    project.api("PUT", f"/branches/{project.main}/backup_schedule", {"schedule": [{"frequency": "daily", "hour": 1}]})
    tab.click("Add schedule")
    tab.click("Save", tab.dialog)
    expect(tab.dialog.get_by_role("alert")).to_contain_text("Someone has changed the schedule")
    tab.open(f"{project.path}/branch")
    project.api("PATCH", project.endpoint, {"endpoint": {"settings": {"pg_settings": {"work_mem": "9MB"}}}})
    tab.click("Edit")
    tab.dialog.get_by_label("Postgres settings").fill("lock_timeout = 1s")
    tab.click("Save", tab.dialog)
    expect(tab.dialog.get_by_role("alert")).to_contain_text("Someone has changed the Postgres settings")


def test_a_stale_page_deletes_no_branch_that_was_recovered_or_renamed(tab, site):
    project = Project(site, "recovered")
    path = f"/branches/{(branch := project.add_branch('old'))}"
    project.api("DELETE", path)
    tab.open(f"{project.path}/branches")
    project.api("POST", f"{path}/recover", {})
    tab.click("Delete permanently")
    tab.click("Delete permanently", tab.dialog)
    expect(tab.dialog.get_by_role("alert")).to_contain_text("Someone has changed the branch old")
    tab.click("Cancel", tab.dialog)
    tab.open(f"{project.path}/branch?branch={branch}")
    project.api("PATCH", path, {"branch": {"name": "keep"}})
    tab.main.get_by_role("button", name="Delete").last.click()
    tab.dialog.get_by_label("Type old to confirm").fill("old")
    tab.click("Delete branch", tab.dialog)
    expect(tab.dialog.get_by_role("alert")).to_contain_text("Someone has changed the branch old")
    assert "keep" in project.branches()


def test_no_role_and_no_maximum_changes_unasked(tab, project):
    project.api("PUT", "/grants", {"group": "ops", "role": "owner"})
    tab.open(f"{project.path}/access")
    tab.click("Add a group")
    tab.dialog.get_by_label("Group").fill("ops")
    tab.click("Add group", tab.dialog)
    expect(tab.dialog.get_by_role("alert")).to_contain_text("ops is owner already")
    tab.click("Cancel", tab.dialog)
    tab.click("Change")
    project.api("PUT", "/grants", {"group": "ops", "role": None})
    tab.click("Save", tab.dialog)
    expect(tab.dialog.get_by_role("alert")).to_contain_text("Someone has changed the role of ops")
    tab.open(f"{project.path}/branch")
    tab.click("Edit")
    tab.dialog.get_by_label("Minimum compute units").fill("4")
    tab.click("Save", tab.dialog)
    expect(tab.dialog.get_by_role("alert")).to_contain_text("The minimum is above the maximum")


def test_the_second_click_of_a_double_click_does_nothing(tab, project):
    project.sql("CREATE TABLE clicks ()")
    tab.open(f"{project.path}/sql")
    tab.run("INSERT INTO clicks DEFAULT VALUES")
    tab.main.get_by_role("button", name="Run", exact=True).dispatch_event("click", {"detail": 2})
    tab.run("SELECT count(*) FROM clicks")
    expect(tab.cells).to_have_text(["1"])


def lose_the_answer(route):
    route.fetch()
    route.abort()


def test_a_creation_whose_answer_is_lost_is_not_sent_again(tab, site):
    tab.open("/keys")
    tab.click("New API key")
    tab.dialog.get_by_label("Name").fill("only once")
    tab.page.route("**/api/v2/api_keys", lose_the_answer, times=1)
    for message in ("The server did not answer", "may have been made"):
        tab.click("Create key", tab.dialog)
        expect(tab.dialog.get_by_role("alert")).to_contain_text(message)
    assert [one["name"] for one in site.api("GET", "/api_keys")].count("only once") == 1


def test_an_insert_whose_answer_is_lost_is_not_sent_again(tab, project):
    project.sql("CREATE TABLE once (n int)")
    tab.open(f"{project.path}/tables?table=once")
    tab.click("Insert row")
    tab.page.route(
        "**/sql", lambda route: lose_the_answer(route) if "INSERT" in (route.request.post_data or "") else route.fallback()
    )
    for message in ("The server did not answer", "may have been made"):
        tab.click("Insert row", tab.dialog)
        expect(tab.dialog.get_by_role("alert")).to_contain_text(message)
    assert project.sql("SELECT count(*) FROM once") == [(1,)]


def test_another_try_follows_the_same_trial_of_an_undo(tab, site):
    project = Project(site, "retried")
    project.sql("CREATE TABLE keyless AS SELECT 1 AS n")
    project.sql("DELETE FROM keyless")
    tab.open(f"{project.path}/transactions")
    tab.click("List transactions")
    tab.row("1 deleted").get_by_role("checkbox").check()
    tab.click("Undo the chosen…")
    tab.page.route("**/history/undo", lambda route: route.fulfill(json=route.fetch().json() | {"state": "running"}))
    tab.page.route("**/history/jobs/*", lambda route: route.abort(), times=1)
    tab.click("Try on a new branch")
    tab.click("Try again")
    expect(tab.main).to_contain_text("It worked on a new branch")
    assert len(project.branches()) == 2
    tab.click("Apply…")
    expect(tab.dialog).to_contain_text("This undoes 1 transaction with 1 row of public.keyless")
    tab.click("Cancel", tab.dialog)
    tab.page.go_back()
    expect(tab.row("1 deleted").get_by_role("checkbox")).to_be_checked()


def test_a_draft_that_is_not_stored_outlives_a_visit_to_another_page(tab, project):
    tab.open(f"{project.path}/sql")
    tab.page.get_by_label("SQL", exact=True).fill("SELECT password_hash FROM users")
    tab.open(f"{project.path}/branch")
    tab.open(f"{project.path}/sql")
    expect(tab.page.get_by_label("SQL", exact=True)).to_have_value("SELECT password_hash FROM users")


def test_a_deletion_names_every_table_that_it_reaches(tab, project):
    project.sql(
        """CREATE TABLE a (id int PRIMARY KEY); INSERT INTO a VALUES (1);
        CREATE TABLE b (id int PRIMARY KEY REFERENCES a ON DELETE CASCADE, up int REFERENCES b ON DELETE CASCADE);
        CREATE TABLE c (id int UNIQUE REFERENCES b ON DELETE SET NULL);
        CREATE TABLE spared (id int REFERENCES c (id) ON DELETE CASCADE)"""
    )
    tab.open(f"{project.path}/tables?table=a")
    tab.main.get_by_label("Select row 1").check()
    tab.click("Delete 1")
    assert sorted(tab.dialog.get_by_role("listitem").all_inner_texts()) == [
        "Rows of b that refer to a deleted row are deleted too.",
        "Rows of c that refer to a deleted row get NULL as their reference.",
        "This deletes 1 row of a.",
    ]


def test_an_edit_keeps_the_place_in_the_grid(tab, project):
    project.sql("CREATE TABLE tall (id int PRIMARY KEY, note text); INSERT INTO tall SELECT generate_series(1, 100)")
    tab.open(f"{project.path}/tables?table=tall")
    grid = tab.main.get_by_role("grid")
    grid.press("End")
    grid.press("Enter")
    tab.dialog.get_by_label("note", exact=True).fill("last")
    tab.submit("Update row")
    expect(tab.cells.last).to_have_text("last")
    expect(grid).to_be_focused()


def test_spaces_are_no_name(tab, project):
    tab.open(project.path)
    tab.click("New branch")
    tab.dialog.get_by_label("Name").fill("  ")
    expect(tab.dialog.locator("input:invalid")).to_have_count(1)
