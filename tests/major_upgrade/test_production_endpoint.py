"""A major upgrade of the endpoint that init.yml gives a production user, which has a standby and keeps its sessions."""

import psycopg
import pytest

from tests.harness import profile
from tests.support.failover_support import Served, running_redundant
from tests.support.upgrade_support import Upgradable

pytestmark = pytest.mark.long


class Production(Served, Upgradable):
    def __init__(self, whole):
        Upgradable.__init__(self, whole)
        self.endpoint_id = self.endpoint()["id"]
        self.change(**profile.API_ENDPOINT)


def assert_fails_over(project, major, rows):
    """The standby of the other major must be gone, or it would be promoted now."""
    project.wait_until_watched()
    lost = project.host
    (standby,) = set(project.whole.hosts.values()) - {lost}
    logged = len(standby.process.log.read_bytes())
    lost.kill()
    assert (project.major(), project.query("select n from t order by n")) == (major, rows)
    assert project.host is standby and b"promoting the standby" in standby.process.log.read_bytes()[logged:]
    lost.start()


def test_the_standby_follows_an_upgrade_and_its_rollback_and_no_kept_session_crosses_them():
    with running_redundant("upgrades", offline_s=7) as whole:
        project = Production(whole)
        project.query("create table t as select 1 as n")
        project.wait_until_watched()
        with project.connect() as session:
            project.upgrade(17, finalize=True)
            with pytest.raises(psycopg.OperationalError):  # its driver has learned the old server_version
                session.execute("select 1")
        project.query("insert into t values (2)")
        assert_fails_over(project, 17, [(1,), (2,)])

        project.wait_until_watched()
        with project.connect() as session:
            back = {"source_branch_id": project.branches()["main_pg15"]["id"], "preserve_under_name": "given_up"}
            project.api("POST", f"{project.of()}/restore", back)
            with pytest.raises(psycopg.OperationalError):
                session.execute("select 1")
        project.query("insert into t values (3)")
        assert_fails_over(project, 15, [(1,), (3,)])
