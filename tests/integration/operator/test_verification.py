"""docs/operate/verification.md, with a bug planted in the pageserver."""

import re
import subprocess
import urllib.error

import pytest

from tests.harness.manual import documented
from tests.harness.waiting import wait_until
from tests.support.api_support import ApiProject
from tests.support.backup_support import admin_shell
from tests.support.failover_support import metric
from tests.support.planted import WRONG_SUFFIX, planted

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.own_cluster, pytest.mark.long]


def restart_pageserver(whole, environment):
    whole.pageserver.stop()
    original = whole.pageserver.environment
    whole.pageserver.environment = original | environment
    whole.pageserver.start()
    whole.pageserver.environment = original
    whole.wait_services()


def finding(whole):
    problems = whole.control.operate("GET", "/diagnosis")["problems"]
    return " ".join(problem for problem in problems if "verification.md" in problem)


def test_compaction_stops_until_the_operator_resumes_it(whole):
    project = ApiProject(whole)
    project.sql("create table t as select generate_series(1, 1000) n")
    tenant, timeline = whole.branch_of(project.path, project.main)
    compact = f"/v1/tenant/{tenant}/timeline/{timeline}/compact?force_image_layer_creation=true"
    bug = "neon_services/pageserver/compaction/image_creation.py", "< blocks[number]", "+ 1 < blocks[number]"
    for environment in (planted(whole.base / "images", *bug), {}):
        restart_pageserver(whole, environment)
        project.work("restart")
        with pytest.raises(urllib.error.HTTPError, match=r"block \d+ of relation"):
            whole.ask_pageserver("PUT", compact)
        assert timeline in finding(whole) and metric(f"{whole.pageserver_api}/metrics", "pageserver_unverified_timelines") == 1
        assert project.sql("select count(*) from t") == [(1000,)]
    resume = documented("sudo neon-admin resume-compaction", {"TIMELINE": timeline})
    assert "Compaction resumes" in admin_shell(whole, whole.base / "shell").run(resume)
    whole.ask_pageserver("PUT", compact)
    assert not finding(whole)


def test_an_endpoint_whose_page_differs_stays_up_for_a_dump(whole):
    project, other = ApiProject(whole), ApiProject(whole)
    project.configure(**{"neon.verify_interval": "1ms"})
    project.sql("create table t as select 1 id, 0 n, 'the right text' as text")
    other.sql("select")
    restart_pageserver(whole, planted(whole.base / "redo", *WRONG_SUFFIX))
    said = wait_until(lambda: project.sql("update t set n = n + 1") or finding(whole), "the report", 180, interval=1)
    assert project.endpoint()["id"] in said
    file = re.search(r"relation \d+/\d+/(\d+)", said)[1]
    assert project.sql(f"select pg_filenode_relation(0, {file})::text") == [("t",)]
    for one, idle_s in ((project, 60), (other, 65)):
        one.api("PATCH", f"{one.path}/endpoints/{one.endpoint()['id']}", {"endpoint": {"suspend_timeout_seconds": idle_s}})
    other.sql("select")
    wait_until(lambda: other.endpoint()["current_state"] == "idle", "a later suspension", 240, interval=1)
    assert project.endpoint()["current_state"] == "active"
    assert "the right text" in subprocess.check_output([whole.binary("pg_dump"), project.conninfo()], text=True)
    project.work("suspend")
    project.sql("select")
    assert "differs on the pageserver" in str(project.endpoint())
    project.configure(**{"neon.verify_interval": "0"})
    wait_until(lambda: not finding(whole), "the end of the report")
