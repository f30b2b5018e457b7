"""Tokens between all parts of a running cluster: a tenant's own opens nothing of another's, and no request goes without one."""

import asyncio
import contextlib
import json
import re
import socket
import urllib.error
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest

from neon_services.ground.auth import Scope
from neon_services.ground.errors import NeonError
from neon_services.local import services
from neon_services.local.processes import Process, write_private
from neon_services.protocols import pgclient
from tests.harness.credentials import TokenKey
from tests.support.cluster import descendants, http
from tests.support.control_plane_support import Project, Whole, running_whole

NEXT = TokenKey()

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]


class Superuser:
    """Whoever owns an endpoint's Postgres can read its files on the compute host, and goes on from there."""

    def __init__(self, whole: Whole, project: Project) -> None:
        file = whole.control.agent.directory / f"{project.endpoint()['id']}.json"
        spec = json.loads(file.read_text())["spec"]
        self.token: str | None = spec["storage_auth_token"]
        self.tenant, self.timeline = spec["tenant_id"], spec["timeline_id"]

    def wal_of(self, whole: Whole, other: "Superuser") -> list[list[str | None]]:
        """Where the WAL of a timeline ends, as a safekeeper says. Raises NeonError."""
        options = {"options": f"-c timeline_id={other.timeline} tenant_id={other.tenant}"}
        port = next(member.pg_port for member in whole.safekeepers if member.id in whole.members(other.tenant, other.timeline))
        return asyncio.run(self._ask(port, "IDENTIFY_SYSTEM", options))

    def pages_of(self, whole: Whole, other: "Superuser") -> list[list[str | None]]:
        """A lease on pages. Raises NeonError."""
        lsn = whole.ask_pageserver("GET", f"/v1/tenant/{other.tenant}/timeline/{other.timeline}")["last_record_lsn"]
        return asyncio.run(self._ask(whole.ps_pg_port, f"lease lsn {other.tenant} {other.timeline} {lsn}", {}))

    async def _ask(self, port: int, command: str, parameters: dict[str, str]) -> list[list[str | None]]:
        client = await pgclient.connect(services.HOST, port, parameters=parameters, password=self.token)
        try:
            return await client.query(command)
        finally:
            client.close()

    def write_wal(self, whole: Whole, timeline: str) -> None:
        """Become a proposer of a timeline of this tenant. Raises NeonError."""
        options = {"options": f"-c timeline_id={timeline} tenant_id={self.tenant}"}
        port = next(member.pg_port for member in whole.safekeepers if member.id in whole.members(self.tenant, timeline))

        async def begin() -> None:
            client = await pgclient.connect(services.HOST, port, parameters=options, password=self.token)
            try:
                await client.start_copy_both("START_WAL_PUSH (proto_version '3', allow_timeline_creation 'false')")
            finally:
                client.close()

        asyncio.run(begin())

    def status(self, method: str, url: str) -> int:
        """What a service answers by HTTP."""
        try:
            http(method, url, None if method == "GET" else {}, token=self.token)
        except urllib.error.HTTPError as refused:
            return refused.code
        return 200


@pytest.fixture(scope="module")
def whole() -> Iterator[Whole]:
    with running_whole("tokens", NEXT.public_pem) as running:
        yield running


@pytest.fixture(scope="module")
def users(whole: Whole) -> tuple[Superuser, Superuser]:
    projects = Project(whole, "one"), Project(whole, "other")
    for project in projects:
        project.query("create table t as select 1 as n")
    one, other = (Superuser(whole, project) for project in projects)
    return one, other


def urls_of(whole: Whole, user: Superuser) -> list[str]:
    """What a tenant may know of itself by HTTP."""
    path = f"/v1/tenant/{user.tenant}/timeline/{user.timeline}"
    members = whole.members(user.tenant, user.timeline)
    return [whole.pageserver_api + path, *(member.url + path for member in whole.safekeepers if member.id in members)]


def test_a_tenant_reaches_its_own_wal_and_pages_only(whole: Whole, users: tuple[Superuser, Superuser]) -> None:
    one, other = users
    assert one.wal_of(whole, one) and one.pages_of(whole, one)
    for ask in (one.wal_of, one.pages_of):
        with pytest.raises(NeonError, match="permission denied: the token is for another tenant"):
            ask(whole, other)
    assert [one.status("GET", url) for url in urls_of(whole, one)] == [200] * 4
    assert [one.status("GET", url) for url in urls_of(whole, other)] == [403] * 4


def test_a_compute_writes_to_its_own_branch_only(whole: Whole) -> None:
    """Somebody tries things on a branch, and is a superuser there."""
    project = Project(whole, "branched")
    project.query("create table t as select 1 as n")
    user = Superuser(whole, project)
    _, timeline = whole.branch_of(project.path, project.make_branch("dev"))
    user.write_wal(whole, user.timeline)
    with pytest.raises(NeonError, match="permission denied: the token is for the WAL of another timeline"):
        user.write_wal(whole, timeline)


def test_nobody_gets_anything_without_a_token(whole: Whole, users: tuple[Superuser, Superuser]) -> None:
    one, _ = users
    token, one.token = one.token, None
    try:
        for ask in (one.wal_of, one.pages_of):
            with pytest.raises(NeonError, match="none was given"):
                ask(whole, one)
        assert [one.status("GET", url) for url in urls_of(whole, one)] == [401] * 4
    finally:
        one.token = token


def test_a_compute_gives_no_orders(whole: Whole, users: tuple[Superuser, Superuser]) -> None:
    one, _ = users
    agent = next(host["url"] for host in whole.control.operate("GET", "/compute_host"))
    orders = [
        ("GET", f"{agent}/v1/endpoint"),
        ("PUT", f"{agent}/v1/endpoint/ep-mine"),
        ("GET", f"{whole.control.url}/control/v1/project"),
        ("POST", f"{whole.control.url}/control/v1/node"),
        ("POST", f"{whole.control.url}/v1/tenant/{one.tenant}/timeline/{one.timeline}/safekeeper_migrate"),
        ("POST", f"{whole.control.url}/upcall/v1/re-attach"),
        ("GET", f"{whole.control.url}/proxy/api/v1/wake_compute?endpointish=ep-other"),
        ("GET", f"http://{services.HOST}:{whole.broker_port}/v1/timelines"),
        ("PUT", f"{whole.pageserver_api}/v1/tenant/{one.tenant}/location_config"),
        *(("DELETE", f"{member.url}/v1/tenant/{one.tenant}") for member in whole.safekeepers),
    ]
    assert [(order, one.status(*order)) for order in orders] == [(order, 403) for order in orders]
    assert one.status("GET", f"{whole.control.url}/api/v2/projects") == 401


def test_what_a_compute_host_is_shown_opens_nothing_else(whole: Whole, users: tuple[Superuser, Superuser]) -> None:
    """A superuser's shell there can take the agent's port. This host is such a port from the beginning."""
    one, _ = users
    hosts = whole.control.operate("GET", "/compute_host")
    with socket.create_server((services.HOST, 0)) as thief:
        url = f"http://{services.HOST}:{thief.getsockname()[1]}"
        whole.control.operate("POST", "/compute_host/thief", {"url": url, "pg_versions": []})
        try:
            thief.settimeout(60)
            connection, _ = thief.accept()
            with connection:
                connection.settimeout(10)
                found = re.search(rb"(?i)\r\nauthorization: bearer (\S+)", connection.recv(65536))
        finally:
            whole.control.operate("DELETE", "/compute_host/thief")
    assert found is not None
    token, one.token = one.token, found[1].decode()
    try:
        urls = [f"{whole.control.url}/control/v1/project", f"{hosts[0]['url']}/v1/endpoint", *urls_of(whole, one)]
        urls += [f"{whole.control.url}/proxy/api/v1/wake_compute?endpointish=ep-other"]
        assert [one.status("GET", url) for url in urls] == [403] * len(urls)
    finally:
        one.token = token


def test_no_log_no_environment_and_no_command_line_has_a_secret(whole: Whole, users: tuple[Superuser, Superuser]) -> None:
    secrets = {user.token or "" for user in users} | {
        path.read_text().strip() for path in (whole.base / "tokens").glob("*.token")
    }
    secrets |= {line for line in (whole.base / "tokens" / "signing.pem").read_text().splitlines() if "-" not in line}
    assert len(secrets) >= 6 and all(len(secret) > 40 for secret in secrets)
    started = [
        process.popen.pid
        for process in (*whole.services, whole.control.process, whole.control.agent, whole.control.proxy)
        if process.popen
    ]
    pids = {*started, *(pid for parent in started for pid in descendants(parent))}
    texts = [path.read_text(errors="replace") for path in whole.base.rglob("*.log")]
    places = [Path(f"/proc/{pid}/{name}") for pid in pids for name in ("cmdline", "environ")]
    for path in places:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has ended
            texts.append(path.read_text(errors="replace"))
    assert len(texts) > 20
    assert not [text[:200] for text in texts for secret in secrets if secret in text]


def test_keys_change_under_a_running_endpoint(whole: Whole) -> None:
    """Who shows tokens gets those of the next key, then services forget the old one. No session ends, no statement fails."""
    project, tokens = Project(whole, "rotated"), whole.tokens
    assert tokens is not None
    project.query("create table cold as select n from generate_series(1, 20000) n")
    endpoint = project.endpoint()["id"]
    project.api("POST", f"{project.path}/endpoints/{endpoint}/suspend")
    old = Superuser(whole, project)

    def restart(*processes: Process) -> None:
        for process in processes:
            process.stop()
            process.start()
            services.wait_ready(process, urls[process])

    urls = {member.process: f"{member.url}/v1/status" for member in whole.safekeepers}
    urls |= {whole.pageserver: f"{whole.pageserver_api}/v1/status", whole.control.process: f"{whole.control.url}/status"}
    with psycopg.connect(project.uri(), autocommit=True) as session:
        (pid,) = session.execute("select pg_backend_pid()").fetchone() or (0,)
        tokens.key = NEXT.key
        write_private(tokens.signing_key, tokens.private_pem.decode())
        for scope in (Scope.SAFEKEEPER_DATA, Scope.GENERATIONS_API, Scope.PROXY):
            tokens.file(scope)
        restart(whole.control.process)
        (host,) = whole.control.operate("GET", "/compute_host")
        assert endpoint in whole.control.operate("POST", f"/compute_host/{host['id']}/configure")["endpoints"]
        tokens.keys.write_bytes(tokens.public_pem)
        restart(*urls)
        assert session.execute("select sum(n), pg_backend_pid() from cold").fetchone() == (200010000, pid)
        session.execute("create table more as select * from cold")
    for ask in (old.wal_of, old.pages_of):
        with pytest.raises(NeonError, match="JWT authentication error"):
            ask(whole, old)
    assert project.query("select count(*) from more") == [(20000,)]
