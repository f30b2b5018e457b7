"""Sessions that wait in the pool of SQL over HTTP block no statement about their database, and outlive no login."""

import json
import re
import secrets
import ssl
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import psycopg
import pytest

from neon_services.ground.auth import Scope
from neon_services.local import services
from tests.harness.waiting import wait_until
from tests.support.cluster import free_port
from tests.support.control_plane_support import LikeLocal, Project

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.own_cluster(kind=LikeLocal)]


@pytest.fixture(scope="module")
def project(whole):
    return Project(whole, "idle")


@pytest.fixture(scope="module")
def http(whole, project):
    tls = ssl.create_default_context(cafile=whole.base / "tls/ca-local.pem")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls))
    uri = project.uri()

    def ask(database, query, login=None):
        address = uri if login is None else f"postgresql://{login}@{uri.partition('@')[2]}"
        headers = {"Neon-Connection-String": address.replace("/neondb?", f"/{database}?")}
        request = urllib.request.Request(
            f"https://127.0.0.1:{whole.https_port}/sql", json.dumps({"query": query}).encode(), headers
        )
        with opener.open(request, timeout=60) as answer:
            return json.load(answer)["rows"]

    return ask


def test_a_database_is_copied_renamed_and_dropped(project, http):
    project.query("create database one")
    http("one", "create table t as select 1 as n")
    elsewhere = http("neondb", "select pg_backend_pid()")
    project.query("create database two template one")
    assert http("two", "table t") == [{"n": 1}]
    http("neondb", "alter database two rename to three")
    assert http("three", "table t") == http("one", "table t")
    project.query("drop database three")
    project.api("PATCH", f"{project.path}/branches/{project.main}/databases/one", {"database": {"name": "four"}})
    http("template1", "select")
    project.query("create database five")
    assert http("neondb", "select pg_backend_pid()") == elsewhere


def test_a_running_request_is_not_interrupted(project, http):
    project.query("create database busy")
    with ThreadPoolExecutor() as pool, psycopg.connect(project.uri(dbname="busy"), autocommit=True) as holder:
        holder.execute("select pg_advisory_lock(1)")
        http("busy", "select")
        waiting = pool.submit(http, "busy", "select 1 as n from pg_advisory_xact_lock(1)")
        wait_until(lambda: project.query("select 1 from pg_locks where not granted"), "the request to wait")
        with pytest.raises(psycopg.errors.ObjectInUse):
            project.query("drop database busy")
        holder.close()
        assert waiting.result() == [{"n": 1}]
    project.query("drop database busy")


def test_requests_that_cross_the_end_of_their_session_run_once(project, http):
    project.query("create database raced")
    http("raced", "create table t (n int)")
    project.query("create role plain login password 'a long password'")
    uri = project.uri(user="plain", password="a%20long%20password")
    with ThreadPoolExecutor() as pool, psycopg.connect(uri, autocommit=True) as other:
        inserts = [pool.submit(lambda: [http("raced", "insert into t values (1)") for _ in range(100)]) for _ in range(2)]
        while not all(insert.done() for insert in inserts):
            with pytest.raises(psycopg.errors.InsufficientPrivilege):  # it asks the sessions to end, and does not wait
                other.execute("drop database raced")
            other.execute("select pg_sleep(0.01)")
    assert [len(insert.result()) for insert in inserts] == [100, 100]
    assert http("raced", "select count(*)::int from t") == [{"count": 200}]


@pytest.mark.parametrize(
    ("change", "refusal"),
    [
        ("alter role {} password 'another long password'", "password authentication failed"),
        ("alter role {} password null", "password authentication failed"),
        ("alter role {} valid until '2001-01-01'", "password authentication failed"),
        ("alter role {} nologin", "(not permitted to log in|authentication failed)"),
        ("alter role {} connection limit 0", "too many connections"),
        ("alter role {} rename to former_name", "password authentication failed"),
        ("revoke connect on database {} from public", "permission denied for database"),
        ("alter database {} allow_connections false", "not currently accepting connections"),
    ],
)
def test_a_pooled_session_serves_no_request_whose_login_would_fail(project, http, change, refusal):
    name = f"tenant_{secrets.token_hex(4)}"
    project.query(f"create role {name} login password 'first-long-password'")
    project.query(f"create database {name}")
    ask = partial(http, name, login=f"{name}:first-long-password")
    assert ask("select pg_backend_pid()") == ask("select pg_backend_pid()")
    project.query(change.format(name))
    with pytest.raises(urllib.error.HTTPError) as failure:
        ask("select from missing_table")
    with failure.value as answer:
        assert re.search(refusal, json.load(answer)["message"])


def test_a_request_has_the_settings_that_a_login_would_have(project, http):
    project.query("create database frozen")
    assert http("frozen", "show transaction_read_only") == [{"transaction_read_only": "off"}]
    project.query("alter database frozen set default_transaction_read_only = on")
    assert http("frozen", "show transaction_read_only") == [{"transaction_read_only": "on"}]


def test_the_control_plane_tells_a_proxy_of_the_others(whole):
    def peers(port):
        return services.http("GET", f"{whole.control.url}/proxy/api/v1/moves?port={port}", token=whole.token(Scope.PROXY))[
            "peers"
        ]

    argv, free = whole.control.proxy.argv, free_port()
    wait_until(lambda: peers(free) == [argv[argv.index("--http") + 1]], "the running proxy to be listed")
