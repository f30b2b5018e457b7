"""After a crash, the safekeepers do not know yet that the last acknowledged commit is one. Every reader must still get it."""

import psycopg
import pytest

from neon_services.local.processes import descendants, kill
from tests.harness.waiting import wait_until
from tests.support.api_support import OWNER, now
from tests.support.backup_support import Backups, admin_shell
from tests.support.compute_fixture import Database

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]

COUNT = "select count(*) from t"


def crash_after_a_commit(project, branch=None):
    """Repeat until the crash comes before the primary's next message to the safekeepers. Returns the acknowledged rows."""
    whole = project.whole
    tenant, timeline = whole.branch_of(project.path, branch or project.main)
    members = [member for member in whole.safekeepers if member.id in whole.members(tenant, timeline)]
    endpoint = project.endpoint(branch)["id"]
    for _ in range(50):
        with project.connect(branch=branch) as session:
            pid = int((whole.base / "compute_agent" / endpoint / "pgdata.lock").read_text())
            victims = [pid, *descendants(pid)]
            (count,) = session.execute(f"with more as (insert into t values (1)) select 1 + ({COUNT})").fetchone()
            kill(victims)
        wait_until(lambda: project.endpoint(branch)["current_state"] == "idle", "the agent to notice the crash")
        statuses = [member.status(tenant, timeline) for member in members]
        if sum(status["flush_lsn"] != status["commit_lsn"] for status in statuses) == len(members):
            return [(count,)]
    raise AssertionError("the safekeepers have always learnt of the commit")


@pytest.fixture
def project(new_project):
    made = new_project()
    made.sql("create table t (n int)")
    return made


def test_a_new_replica_has_it(project):
    replica = project.endpoint_uri(project.add_replica())
    acknowledged = crash_after_a_commit(project)
    assert project.query(COUNT, uri=replica) == acknowledged


def test_the_history_that_a_reset_replaces_has_it(project):
    child = project.make_branch("child")
    acknowledged, moment = crash_after_a_commit(project, child), now()
    project.restore(child, project.main)
    assert project.sql(COUNT, branch=project.make_branch("before", parent_id=child, parent_timestamp=moment)) == acknowledged


def test_a_backup_has_it(whole, project):
    backups = Backups(admin_shell(whole, whole.base / "backup-operator"), project)
    backups.run()
    acknowledged = crash_after_a_commit(project)
    backups.shell.run(f"neon-admin backup {backups.name} --to {backups.target}")
    with backups.restored() as session:
        assert session.execute(COUNT).fetchall() == acknowledged


def test_an_export_has_it(whole, project):
    shell = admin_shell(whole, whole.base / "export-operator")
    stock, password = Database(shell.directory / "exported"), project.password()
    acknowledged = crash_after_a_commit(project)
    shell.run(f"neon-admin export {project.id}/main --directory {stock.pgdata} --owner {shell.directory.owner()}")
    stock.configure(port=stock.port, unix_socket_directories=stock.sockets)
    stock.start()
    try:
        with psycopg.connect(port=stock.port, host="127.0.0.1", dbname="neondb", user=OWNER, password=password) as session:
            assert session.execute(COUNT).fetchall() == acknowledged
    finally:
        stock.kill()
