"""Services restart after the bucket was emptied, before their periodic check has repaired it."""

import shutil

import pytest

from tests.support.cluster import wait_until
from tests.support.control_plane_support import Project, running_whole
from tests.support.failover_support import Served, running_redundant

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]


def fill(whole, project):
    project.query("create table t as select generate_series(1, 1000) i")
    project.api("POST", f"{project.path}/endpoints/{project.endpoint()['id']}/suspend")
    tenant, timeline = whole.branch_of(project.path, project.main)
    whole.ask_pageserver("PUT", f"/v1/tenant/{tenant}/timeline/{timeline}/checkpoint?wait_until_uploaded=true")


def test_the_control_plane_and_the_pageserver_restart():
    with running_whole("emptied") as whole:
        project = Project(whole, "kept")
        fill(whole, project)
        whole.pageserver.kill()
        for process in (whole.control.proxy, whole.control.agent, whole.control.process):
            process.stop()
        for name in ("control", "tenants"):
            shutil.rmtree(whole.base / "remote" / name)
        whole.control.start()
        whole.pageserver.start()
        wait_until(lambda: whole.ask_pageserver("GET", "/v1/tenant"), "the tenant")
        assert project.query("select count(*) from t") == [(1000,)]


def test_the_tenant_fails_over_while_its_pageserver_restarts():
    with running_redundant("emptied-failover", offline_s=7) as whole:
        project = Served(whole, "kept", standby=False)
        fill(whole, project)
        whole.pageservers[1].kill()
        shutil.rmtree(whole.base / "remote/tenants")
        whole.add_pageserver()

        def lost_objects():
            return project.api("GET", f"{project.path}/branches/{project.main}")["branch"].get("lost_objects")

        wait_until(lost_objects, "the branch to show the loss", 120)
        whole.pageservers[1].start()
        wait_until(lambda: not lost_objects(), "the repair", 120)
        assert project.stored().pageserver == 2
        assert project.query("select count(*) from t") == [(1000,)]
