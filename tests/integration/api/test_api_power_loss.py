"""Copies have every acknowledged commit, although safekeepers keep the commit LSN in memory while a compute runs."""

import pytest

from neon_services.local.processes import find_marked, kill
from tests.support.site_support import Project, Site, running_site

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]


def test_a_copy_of_a_branch_without_a_usable_endpoint_has_its_last_commits():
    with running_site() as site:
        projects, local = (Project(site, "deleted"), Project(site, "disabled")), site.local
        for project in projects:
            project.sql("CREATE TABLE t AS SELECT 1")
        kill([local.popen.pid, *find_marked(local.data)])
        local.popen.wait()
        local.start(180)
        for project, method in zip(projects, ("DELETE", "PATCH"), strict=True):
            project.site = Site(local)
            project.api(method, project.endpoint, {"endpoint": {"disabled": True}})
            assert project.sql("TABLE t", project.add_branch("copy")) == [(1,)]
            endpoints = project.api("GET", f"/branches/{project.main}/endpoints")["endpoints"]
            assert [endpoint["current_state"] for endpoint in endpoints] == ([] if method == "DELETE" else ["idle"])
