"""Console sessions, the console's files, and what the audit log says of requests."""

import time
from types import SimpleNamespace

import pytest

from neon_services.control_plane.api import auditing, sessions
from neon_services.control_plane.state import users
from tests.unit.control_plane.api.support import KEYS, MINE, THEIRS
from tests.unit.control_plane.api.support import client as client
from tests.unit.control_plane.api.support import services as services


def bearer(key):
    return {"Authorization": f"Bearer {key}"}


async def log_in(client, key):
    answer = await client.post("/api/v2/session", headers=bearer(key))
    client.session.cookie_jar.clear()
    cookie, token = answer.headers["Set-Cookie"].partition(";")[0], (await answer.json())["csrf_token"]
    return {"Cookie": cookie, "X-CSRF-Token": token, "Sec-Fetch-Site": "same-origin"}


async def status(client, headers, method="GET", path="/auth", body=None):
    return (await client.request(method, f"/api/v2{path}", headers=headers, json=body)).status


async def events(client, key="all", query=""):
    return (await (await client.get(f"/api/v2/audit{query}", headers=bearer(key))).json())["events"]


@pytest.mark.parametrize("key", KEYS)
async def test_a_session_has_the_scope_of_its_key(client, key):
    session = await log_in(client, key)
    for request in (("GET", MINE), ("GET", THEIRS), ("GET", "/api_keys"), ("POST", f"{MINE}/roles/root/reveal_password")):
        assert await status(client, session, *request) == await status(client, bearer(key), *request) != 401


async def test_a_request_needs_cookie_and_token_of_one_session(client, tmp_path):
    session, other = await log_in(client, "all"), await log_in(client, "all")
    assert await status(client, session) == 200
    for name in ("Cookie", "X-CSRF-Token"):
        assert await status(client, {name: session[name]}) == await status(client, session | {name: other[name]}) == 401
        assert not any(session[name][-30:] in path.read_text() for path in tmp_path.rglob("*.json"))
    for site in ("same-site", "cross-site"):
        assert await status(client, session | {"Sec-Fetch-Site": site}, "DELETE", "/session") == 403
    assert (await client.post("/control/v1/recover", headers=session)).status == 403


async def test_every_way_in_which_a_session_ends(client, monkeypatch):
    monkeypatch.setattr(users, "SESSIONS_MAX", 2)
    oldest, logged_out, expired, revoked = [await log_in(client, key) for key in ("all", "all", "all", "my reader")]
    assert await status(client, logged_out, "DELETE", "/session") == 200
    assert await status(client, expired, "DELETE", "/api_keys/4") == 200
    assert await status(client, expired, "POST", "/api_keys", {"key_name": "next"}) == 200
    assert await status(client, expired, "DELETE", "/api_keys/4") == 404, "an ID is not used again"
    assert [await status(client, session) for session in (oldest, logged_out, revoked)] == [401] * 3
    assert await status(client, expired, "POST", "/session") == 403
    later = time.time() + sessions.LIFETIME_S
    monkeypatch.setattr(time, "time", lambda: later)
    assert await status(client, expired) == 401


async def test_the_audit_log_has_changes_password_reads_and_refusals(client, monkeypatch):
    monkeypatch.setattr(auditing, "time", SimpleNamespace(time=lambda: 0))  # a repeated request counts again in the next minute
    made = await client.post(
        "/api/v2/api_keys", headers=await log_in(client, "all"), json={"key_name": "ci", "read_only": True}
    )
    for _ in range(3):
        await status(client, bearer("mine"), "GET", f"{MINE}/roles/owner/reveal_password")
        await status(client, bearer("reader"), "DELETE", THEIRS)
        await status(client, bearer("reader"), "GET", THEIRS)
    found = await events(client)
    assert [(e["key_name"], e["via"], e["method"], e["subject"], e["fields"], e["status"]) for e in found] == [
        ("reader", "api", "DELETE", "main", [], 403),
        ("mine", "api", "GET", "owner on main", [], 200),
        ("all", "console", "POST", "ci", ["key_name", "read_only=true"], 200),
        ("all", "api", "POST", "", [], 200),
    ]
    assert (await made.json())["key"] not in str(found) and "npg_" not in str(found)
    assert await events(client, "mine") == await events(client, query=f"?cursor={found[0]['id']}&limit=1") == found[1:2]
    assert await status(client, bearer("mine"), "GET", "/audit?project_id=theirs") == 403
    assert await status(client, bearer("all"), "GET", "/audit?project_id=../log") == 422


async def test_the_files_have_a_strict_policy(client):
    page = await client.get("/console/")
    policy = page.headers["Content-Security-Policy"]
    assert "default-src 'none'" in policy and "trusted-types 'none'" in policy and "unsafe" not in policy
    assert (await client.get("/console/", headers={"If-None-Match": page.headers["ETag"]})).status == 304
    assert (await client.get("/console/..%2Ffiles.py")).status == 404
