"""The upgrade as the console offers it."""

import pytest
from playwright.sync_api import expect

from tests.support.console_support import new_tab, running_browser
from tests.support.site_support import Project, running_site

pytestmark = [pytest.mark.long]


def test_a_branch_is_rehearsed_and_upgraded():
    with running_site() as site, running_browser() as browser, new_tab(browser, site) as tab:
        project = Project(site, "old", pg_version=15)
        project.sql("CREATE TABLE t AS SELECT 1")
        tab.log_in(site.key)
        for mode, majors in (("Rehearse on a new branch", [15, 17]), ("Upgrade main itself", [15, 17, 17])):
            tab.open(f"{project.path}/branch")
            tab.click("Upgrade")
            tab.submit("Upgrade", {"Postgres version": "17", "Mode": mode})
            assert sorted(branch["pg_version"] for branch in project.branches().values()) == majors
        expect(tab.main).to_contain_text("Postgres 17")
        assert project.sql("TABLE t") == [(1,)]
