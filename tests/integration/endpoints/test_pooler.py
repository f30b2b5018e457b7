"""Pooled names through the real proxy, control plane and PgBouncer.

Debian 12's PgBouncer is too old, so there the same tests see direct sessions. ``make test-other-major`` runs the other release.
"""

import contextlib
import os
import platform
import re
import select
import signal
import socket
import threading
import urllib.error
from pathlib import Path

import psycopg
import pytest

from neon_services.compute_host.pgbouncer import POOLER_OFFSET
from neon_services.ground.auth import Scope
from neon_services.local import services
from tests.support.cluster import wait_until
from tests.support.control_plane_support import Project

pytestmark = pytest.mark.quick

HAS_POOLER = platform.freedesktop_os_release()["VERSION_CODENAME"] != "bookworm"
_IS_POOLED = "select inet_client_addr() is null"  # PgBouncer comes by the Unix socket


class Pooled(Project):
    def __init__(self, whole, name):
        super().__init__(whole, name)
        self.whole, self.id = whole, self.endpoint()["id"]
        self.pooled = self.uri().replace(f"{self.id}.", f"{self.id}-pooler.")

    def connect(self, **parameters):
        return psycopg.connect(self.pooled, autocommit=True, **({"channel_binding": "require"} | parameters))

    def is_pooled(self, **parameters):
        with self.connect(**parameters) as session:
            return session.execute(_IS_POOLED).fetchone()[0]

    def connects_as_expected(self, **parameters):
        return self.is_pooled(**parameters) == HAS_POOLER

    def pooler_pid(self):
        return int((self.whole.base / "compute_agent" / self.id / "pgdata/pgbouncer.pid").read_text())


@pytest.fixture
def project(whole, request):
    made = Pooled(whole, request.node.name[:60])
    yield made
    made.api("POST", f"{made.path}/endpoints/{made.id}/suspend")


def test_the_api_says_when_the_name_connects_directly(project):
    endpoint = project.endpoint()
    assert endpoint["pooler_enabled"] and project.is_pooled() == HAS_POOLER
    assert ("connects directly" in endpoint.get("pooler_notice", "")) != HAS_POOLER
    assert project.query(_IS_POOLED) == [(False,)]
    with pytest.raises(urllib.error.HTTPError, match="422"):
        project.api("PATCH", f"{project.path}/endpoints/{project.id}", {"endpoint": {"pooler_mode": "session"}})


def test_an_endpoint_of_an_earlier_release_stays_direct_until_it_is_enabled(whole, project):
    whole.decide(lambda state: setattr(state.project_of_endpoint(project.id)[1].endpoint(project.id), "pooler_enabled", False))
    assert not project.is_pooled() and not project.endpoint()["pooler_enabled"]
    project.api("PATCH", f"{project.path}/endpoints/{project.id}", {"endpoint": {"pooler_enabled": True}})
    wait_until(project.connects_as_expected, "the proxy to ask again", 30)


def test_idle_clients_cost_no_backend_and_keep_their_prepared_statements(project):
    backends = "select count(*) from pg_stat_activity where usename = current_user"
    with contextlib.ExitStack() as stack:
        sessions = [stack.enter_context(project.connect(application_name=f"app{n}")) for n in range(60)]
        for _ in range(2):
            for number, session in enumerate(sessions):
                row = session.execute(
                    f"select {number} + %s, current_setting('application_name')", [1], prepare=True
                ).fetchone()
                assert row == (number + 1, f"app{number}")
        assert sessions[0].execute(backends).fetchone()[0] in ((1, 2) if HAS_POOLER else (60,))
        with sessions[0].transaction():  # it holds the backend on which the others have prepared
            sessions[0].execute("select 1")
            assert (
                sessions[7].execute("select 7 + %s, current_setting('application_name')", [1], prepare=True).fetchone()[0] == 8
            )


def test_logins_follow_the_roles_at_once(project):
    def refusal(user, password):
        with pytest.raises(psycopg.OperationalError) as caught:
            project.connect(user=user, password=password)
        return str(caught.value).replace(user, "ROLE")

    project.query("""create role "o'd d" login password 'first'""")
    assert project.connects_as_expected(user="o'd d", password="first")
    project.query("""alter role "o'd d" password 'second'""")
    assert project.connects_as_expected(user="o'd d", password="second")
    wrong = refusal("o'd d", "first")
    assert 'password authentication failed for user "ROLE"' in wrong
    assert refusal("stranger", "first") == refusal("cloud_admin", "first") == wrong
    for change in ("valid until '2001-01-01'", "valid until 'infinity' nologin"):
        project.query(f"""alter role "o'd d" {change}""")
        assert re.search("authentication failed|not permitted to log in", refusal("o'd d", "second"))
    project.query("set password_encryption = md5; create role aged login password 'old'")
    assert not project.is_pooled(user="aged", password="old", channel_binding="prefer")
    with pytest.raises(psycopg.OperationalError, match='database "absent" does not exist'):
        project.connect(dbname="absent")


def test_the_pooler_itself_lets_no_client_in_as_the_superuser(whole, project):
    url = f"{whole.control.url}/proxy/api/v1/wake_compute?endpointish={project.id}&pooled=true"
    port = services.http("GET", url, token=whole.token(Scope.PROXY))["aux"].get("pooler_port")
    if not HAS_POOLER:
        assert port is None
        return
    users = (whole.base / "compute_agent" / project.id / "pgdata/pgbouncer.users").read_text()
    for user, database in (("cloud_admin", "postgres"), ("cloud_admin", "pgbouncer"), ("pgbouncer", "pgbouncer")):
        for password in ("", "x", users.split('"')[3]):
            with pytest.raises(psycopg.OperationalError, match=r"authentication failed|no password supplied|not allowed"):
                psycopg.connect(host="127.0.0.1", port=port, user=user, dbname=database, password=password)


def test_what_pgbouncer_cannot_keep_goes_direct(project):
    with project.connect(options="-c search_path=elsewhere") as session:
        assert session.execute(f"{_IS_POOLED}, current_setting('search_path')").fetchone() == (False, "elsewhere")
    assert project.connects_as_expected(options=f"endpoint={project.id}-pooler", sslsni=0)
    assert project.connects_as_expected(channel_binding="disable")


def test_a_cancel_request_reaches_the_pooled_query(project):
    def cancel():
        wait_until(lambda: project.query("select 1 from pg_stat_activity where wait_event = 'PgSleep'"), "the query")
        session.cancel()

    with project.connect() as session:
        canceller = threading.Thread(target=cancel)
        canceller.start()
        with pytest.raises(psycopg.errors.QueryCanceled):
            session.execute("select pg_sleep(60)")
        canceller.join()


def test_idle_clients_do_not_keep_an_endpoint_awake_and_the_pooler_comes_back(whole, project):
    assert project.connects_as_expected()
    poolers = [project.pooler_pid()] if HAS_POOLER else []
    for pid in poolers:
        os.kill(pid, signal.SIGKILL)
        wait_until(lambda pid=pid: not Path(f"/proc/{pid}").exists(), "its end")
    with project.connect() as idle:
        assert idle.execute(_IS_POOLED).fetchone() == (HAS_POOLER,)
        poolers = [project.pooler_pid()] if HAS_POOLER else []
        whole.decide(lambda state: _set_timeout(state, project.id, 3))
        wait_until(lambda: project.endpoint()["current_state"] == "idle", "the suspension", 60)
        assert select.select([idle], [], [], 60)[0], "the session stays open"  # the state changes when the stop begins
        with pytest.raises(psycopg.OperationalError):
            idle.execute("select 1")
    wait_until(lambda: not any(Path(f"/proc/{pid}").exists() for pid in poolers), "the end of PgBouncer")
    assert project.connects_as_expected()


def test_clients_connect_directly_when_pgbouncer_does_not_start(whole, project):
    (port,) = project.query("select current_setting('port')::int")[0]
    with socket.create_server(("127.0.0.1", port + POOLER_OFFSET)):
        assert not project.is_pooled()
        assert services.http("GET", f"http://127.0.0.1:{port + 1}/status")["figures"]["pooler_failed"] == HAS_POOLER
    wait_until(project.connects_as_expected, "the proxy to ask again", 30)


def test_a_new_client_gets_what_a_direct_one_would_after_a_change(project):
    def answer(sql, **login):
        with project.connect(**login) as session:
            return session.execute(sql).fetchone()

    settings = "select current_setting('timezone'), current_setting('work_mem')"
    assert answer(settings) == ("UTC", "4MB")
    project.query("alter database neondb set timezone = 'Asia/Tokyo'; alter role neondb_owner set work_mem = '5MB'")
    assert answer(settings) == ("Asia/Tokyo", "5MB")
    project.query("create role app login password 'a'")
    assert answer("select current_user", user="app", password="a") == ("app",)
    project.query("alter role app rename to former; create role app login password 'b'")
    assert answer("select current_user", user="app", password="b") == ("app",)
    project.query("revoke connect on database neondb from public")
    with pytest.raises(psycopg.OperationalError, match="permission denied for database"):
        answer("select 1", user="app", password="b")


def test_the_clients_of_a_changed_login_are_closed_and_no_others(project):
    project.query("create role app login password 'leaked'")
    with project.connect(user="app", password="leaked") as thief, project.connect() as bystander:
        project.query("alter role app password 'new'")
        assert project.connects_as_expected(user="app", password="new")  # backends that the old client could use
        assert bystander.execute("select 1").fetchone() == (1,)
        if not HAS_POOLER:
            assert thief.execute("select 1").fetchone() == (1,)  # as on stock Postgres
            return
        with pytest.raises(psycopg.OperationalError):
            thief.execute("select 1")
    with project.connect(user="app", password="new") as dropped:
        project.query("drop role app")
        wait_until(lambda: select.select([dropped.fileno()], [], [], 0)[0], "its end, without another login")


def test_a_prepared_statement_works_again_after_its_table_has_changed(project):
    def columns():
        with project.connect() as session, contextlib.suppress(psycopg.errors.FeatureNotSupported):
            return len(session.execute("select * from t", prepare=True).description)

    project.query("create table t (a int)")
    assert columns() == 1
    project.query("alter table t add b int")
    wait_until(lambda: columns() == 2, "new backends")  # these attempts keep the old one from being idle


def test_idle_backends_are_not_in_the_way_of_their_database(project):
    databases = f"{project.path}/branches/{project.main}/databases"
    project.query("create database one")
    assert project.connects_as_expected(dbname="one")
    project.api("PATCH", f"{databases}/one", {"database": {"name": "two"}})
    assert project.connects_as_expected(dbname="two")
    wait_until(lambda: not project.query("select 1 from pg_stat_activity where datname = 'two'"), "the idle backend's end")
    assert project.connects_as_expected(dbname="two")
    project.query("create database three template two")
    assert project.connects_as_expected(dbname="two")
    project.query("drop database two")
    log = project.api("GET", f"{project.path}/endpoints/{project.id}/logs")["lines"]
    assert any("asking pools to close" in line for line in log) or not HAS_POOLER


def _set_timeout(state, endpoint_id, seconds):
    endpoint = state.project_of_endpoint(endpoint_id)[1].endpoint(endpoint_id)
    endpoint.suspend_timeout_s, endpoint.version = seconds, endpoint.version + 1
