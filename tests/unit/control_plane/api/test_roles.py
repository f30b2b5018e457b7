"""Every route with every role, the guards of protected branches, and the limits of keys."""

import re
import time
from datetime import UTC, datetime

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer
from msgspec.structs import replace

from neon_services.control_plane.api.access.keys import KeyBody, add_key, make_key, save_key_uses
from neon_services.control_plane.api.authentication import cli_hash
from neon_services.control_plane.api.middleware import Access
from neon_services.control_plane.server import public_application
from neon_services.control_plane.state.model import Branch, DeletedBranch, Endpoint
from neon_services.control_plane.state.people import User
from neon_services.control_plane.state.secrets import api_key_hash
from neon_services.ground.openapi import Operation, operations_of
from neon_services.protocols.branch_copy import Rule
from tests.unit.control_plane.api.support import client as client
from tests.unit.control_plane.api.support import services as services

LEVELS = ("member", "viewer", "developer", "owner", "admin")
P = "/projects/mine"
KEEP = dict.fromkeys(("database_name", "schema_name", "table_name", "column_name"), "*") | {"keep": True}
#: The policy, written down independently of the routes' declarations. The first pattern that matches counts.
POLICY = {
    r"POST /projects(/follow)?$|\S+ /cluster|PATCH .*/follow$|.*/(cutover|verify|upgrade)$|(PATCH|DELETE) .*/members/": "admin",
    r"(PATCH|DELETE) /projects/{project}$|POST /projects/{project}/recover|.*/(grants|set_as_\w+)$|PUT .*/approved_": "owner",
    r"GET .*/(reveal_password|connection_uri|logs|values|schema|compare_schema|collations|history/.*)$": "developer",
    r"GET /projects/{project}": "viewer",
    r"\S+ /projects/{project}": "developer",
    r"\S+ /(api_keys|session|organizations)|GET /(projects|auth|regions|users|audit|consumption_history)": "member",
}


def needed_for(method, path):
    return next(level for pattern, level in POLICY.items() if re.match(pattern, f"{method} {path}"))


def in_seconds(seconds):
    return datetime.fromtimestamp(time.time() + seconds, UTC).isoformat()


@pytest.fixture(autouse=True)
async def team(services):
    """``br`` is protected, ``dev`` is its child from before that, and ``kept`` a later copy. A caller's secret is its name."""

    def add(state):
        project = state.projects["mine"]
        main = project.branches["br"]
        for name, parent in (("dev", "br"), ("deeper", "dev"), ("other", "br"), ("kept", "br")):
            project.branches[name] = replace(main, name=name, parent=parent, default=False, owners_only=name == "kept")
        main.protected = True
        project.deleted_branches["gone"] = DeletedBranch(Branch("gone", "t", 1, 1, owners_only=True), time.time())
        for name in ("br", "dev", "kept", "other"):
            project.endpoints[f"ep-{name}"] = Endpoint(name, "c", 1, 1)
            project.snapshots[f"snap-{name}"] = Branch(name, "t", 2, 2, parent=name)
        for level in LEVELS:
            for way in ("user", "group"):
                name = f"{way} {level}"
                user = state.users[name] = User("issuer", name, 1, groups=[name], groups_until=time.time() + 3600)
                user.sessions[cli_hash(api_key_hash(name))] = time.time() + 3600
                user.is_admin, user.in_admin_group = name == "user admin", name == "group admin"
                if level in LEVELS[1:4]:
                    project.grants[f"{way}:{name}"] = level
                add_key(state, replace(make_key(f"key of {name}", KeyBody(name)), user=name), 0)
            wish = {"member": KeyBody(level, "theirs"), "admin": KeyBody(level)}.get(level) or KeyBody(
                level, "mine", role=level
            )
            add_key(state, make_key(f"key {level}", wish), 0)
        add_key(state, make_key("agent", KeyBody("agent", "mine", branch_id="dev")), 0)

    await services.log.decide("a team", add)


async def ask(client, who, line, body=None):
    method, path = line.split()
    async with client.request(method, f"/api/v2{path}", json=body, headers={"Authorization": f"Bearer {who}"}) as answer:
        return answer.status, await answer.json()


@pytest.fixture
async def gate(services):
    """The real routes and middleware, with handlers that only say that they were reached."""

    def reached(operation):
        async def handler(_):
            return web.json_response({})

        handler.operation = operation
        return handler

    routes = operations_of(public_application(services).router)
    application = web.Application(middlewares=[Access(services.computes).middleware])
    for (method, path), operation in routes.items():
        application.router.add_route(method, f"/api/v2{path}", reached(operation))
    application.router.add_get("/api/v2/undeclared", reached(Operation()))
    async with TestClient(TestServer(application)) as found:

        async def opens(who, method, path, branch="dev"):
            names = {"project": "mine", "branch": branch, "endpoint": f"ep-{branch}", "snapshot": f"snap-{branch}"}
            status, _ = await ask(found, who, f"{method} {re.sub(r'{(.*?)}', lambda m: names.get(m[1], 'x'), path)}")
            assert status in (200, 403)
            return status == 200

        yield list(routes), opens


@pytest.mark.parametrize("way", ["user", "group", "key of user", "key of group", "key"])
async def test_every_route_with_every_role(gate, way):
    routes, opens = gate
    assert len(routes) > 90
    for method, path in routes:
        needed = needed_for(method, path)
        if way == "key" and needed == "member" and (method != "GET" or path.endswith("api_keys")) and path != "/session":
            needed = "admin"  # a key for one project manages no keys
        found = [level for level in LEVELS if await opens(f"{way} {level}", method, path)]
        assert found == list(LEVELS[LEVELS.index(needed) :]), (method, path)
    assert not await opens(f"{way} admin", "GET", "/undeclared")


@pytest.mark.parametrize("branch", ["br", "kept"])
async def test_a_developer_gets_only_the_metadata_of_production_and_of_its_copies(gate, branch):
    routes, opens = gate
    for method, path in routes:
        if re.search("{(branch|endpoint|snapshot)}", path):
            needed = needed_for(method, path)
            assert await opens("user developer", method, path, branch) == (needed == "viewer"), (method, path)
            assert await opens("user owner", method, path, branch) == (needed != "admin"), (method, path)


async def test_a_key_for_a_branch_opens_nothing_of_others(gate, client):
    routes, opens = gate
    for method, path in routes:
        if re.search("{(branch|endpoint|snapshot)}", path):
            assert await opens("agent", method, path) == (needed_for(method, path) in ("viewer", "developer")), (method, path)
            assert not await opens("agent", method, path, "other"), (method, path)
    for kind, shown in (("branches", {"dev", "deeper"}), ("endpoints", {"ep-dev"}), ("snapshots", {"snap-dev"})):
        assert {one["id"] for one in (await ask(client, "agent", f"GET {P}/{kind}"))[1][kind]} == shown
    assert (await ask(client, "agent", f"GET {P}/branches/count"))[1] == {"count": 2}
    assert (await ask(client, "agent", f"DELETE {P}/branches/dev"))[0] == 403


async def test_a_key_for_a_kept_branch_does_not_open_the_restored_one(client, services):
    def restore(state):
        branches = state.projects["mine"].branches
        branches["dev"].created_at, branches["other"].parent = 9, "dev"

    await services.log.decide("as a restore of other leaves it", restore)
    assert (await ask(client, "agent", f"GET {P}/branches/other"))[0] == 403


@pytest.mark.parametrize(("who", "closed"), [("user developer", "br"), ("user developer", "kept"), ("agent", "other")])
async def test_a_closed_branch_cannot_be_named_in_a_body_or_a_query(client, services, who, closed):
    def begin_restore(state):
        state.projects["mine"].branches["deeper"].restores = closed

    await services.log.decide("an owner restores a snapshot", begin_restore)
    login = "database_name=db&role_name=owner"
    for line, body in (
        (f"POST {P}/branches", {"branch": {"parent_id": closed}}),
        (f"POST {P}/branches", {"branch": {"parent_id": closed, "init_source": "schema-only"}}),
        (f"POST {P}/branch_anonymized", {"branch_create": {"branch": {"parent_id": closed}}, "masking_rules": [KEEP]}),
        (f"POST {P}/branches/dev/restore", {"source_branch_id": closed}),
        (f"POST {P}/endpoints", {"endpoint": {"branch_id": closed, "type": "read_only"}}),
        (f"PATCH {P}/endpoints/ep-dev", {"endpoint": {"branch_id": closed}}),
        (f"POST {P}/snapshots/snap-dev/restore", {"target_branch_id": closed}),
        (f"POST {P}/branches/deeper/finalize_restore", None),
        (f"GET {P}/branches/dev/compare_schema?db_name=db&base_branch_id={closed}", None),
        (f"GET {P}/connection_uri?{login}&branch_id={closed}", None),
        (f"GET {P}/connection_uri?{login}&branch_id=dev&endpoint_id=ep-{closed}", None),
    ):
        status, answer = await ask(client, who, line, body)
        assert status == 403 and re.search("only an owner|descendants only", answer["message"]), (line, answer)


async def test_a_developer_neither_protects_nor_gets_the_default_branch_by_silence(client):
    for line, body in (
        (f"POST {P}/branches", None),
        (f"POST {P}/endpoints", {"endpoint": {"type": "read_only"}}),
        (f"GET {P}/connection_uri?database_name=db&role_name=owner", None),
        (f"POST {P}/branches", {"branch": {"parent_id": "dev", "protected": True}}),
        (f"PATCH {P}/branches/dev", {"branch": {"protected": True}}),
        (f"PATCH {P}/branches/dev", {"branch": {"owners_only": True}}),
        (f"POST {P}/branches/gone/recover", None),
        (f"DELETE {P}/branches/gone?hard_delete=true", None),
    ):
        assert (await ask(client, "user developer", line, body))[0] == 403, line


async def test_approved_rules_open_no_other_rules_and_no_past(client, services):
    def approve(state):
        state.projects["mine"].branches["br"].approved_rules = [Rule("db", "public", "t", "c", masking_value="")]

    await services.log.decide("approve", approve)
    for body in ({"masking_rules": [KEEP]}, {"branch_create": {"branch": {"parent_lsn": "0/100"}}}):
        assert (await ask(client, "user developer", f"POST {P}/branch_anonymized", body))[0] == 403
    assert (await ask(client, "user developer", f"POST {P}/branches"))[0] == 403


@pytest.mark.parametrize("who", ["user developer", "agent"])
async def test_an_inherited_password_does_not_lead_to_the_parent(client, who):
    for line in (
        f"GET {P}/branches/dev/roles/owner/reveal_password",
        f"GET {P}/connection_uri?database_name=db&role_name=owner&branch_id=dev",
    ):
        status, answer = await ask(client, who, line)
        assert status == 403 and "reset the password" in answer["message"]
        assert (await ask(client, "user owner", line))[0] == 200


async def test_a_closed_branch_keeps_its_password_while_it_is_deleted(client, services):
    def leave_only(state):
        project = state.projects["mine"]
        project.deleted_branches["gone"].branch.roles = project.branches["kept"].roles
        project.branches["kept"].roles = project.branches["br"].roles = {}

    await services.log.decide("only dev and a deleted branch share it", leave_only)
    assert (await ask(client, "user developer", f"GET {P}/branches/dev/roles/owner/reveal_password"))[0] == 403


async def test_lists_have_only_what_the_caller_has_a_role_in(client):
    history = f"GET /consumption_history/projects?granularity=daily&from={in_seconds(-60)[:19]}Z&to={in_seconds(60)[:19]}Z"
    for who, shown in (
        ("user member", set()),
        ("group viewer", {"mine"}),
        ("key member", {"theirs"}),
        ("all", {"mine", "theirs"}),
    ):
        assert {one["id"] for one in (await ask(client, who, "GET /projects"))[1]["projects"]} == shown
        assert {one["project_id"] for one in (await ask(client, who, history))[1]["projects"]} == shown
    assert (await ask(client, "user owner", f"{history}&project_ids=theirs"))[0] == 403
    for who, count in (("user developer", 1), ("key owner", 0), ("user owner", 10), ("all", 10)):
        assert len((await ask(client, who, "GET /organizations/org-default/members"))[1]["members"]) == count
    for who, query, status in (("user developer", "mine", 403), ("user owner", "mine", 200), ("user owner", "", 403)):
        assert (await ask(client, who, f"GET /audit?project_id={query}"))[0] == status


async def test_a_personal_key_has_no_more_rights_than_its_user_has_now(client, services):
    key = (await ask(client, "user owner", "POST /api_keys", {"key_name": "laptop"}))[1]
    assert "project_id" not in key and key["user_id"] == "user owner"
    assert (await ask(client, key["key"], f"GET {P}/grants"))[0] == 200
    assert (await ask(client, key["key"], "GET /projects/theirs"))[0] == 403
    await ask(client, "all", f"PUT {P}/grants", {"user_id": "user owner", "role": "viewer"})
    assert [(await ask(client, key["key"], f"GET {P}{rest}"))[0] for rest in ("", "/grants")] == [200, 403]
    await ask(client, "all", "DELETE /organizations/org-default/members/user%20owner")
    assert [(await ask(client, who, f"GET {P}"))[0] for who in (key["key"], "user owner")] == [401, 401]
    assert "user:user owner" not in services.log.state.projects["mine"].grants


async def test_rights_from_groups_expire_with_the_sign_in(client, services):
    def expire(state):
        for name in ("group owner", "group admin", "user owner"):
            state.users[name].groups_until = time.time()

    await services.log.decide("half a day passes", expire)
    for name in ("group owner", "group admin"):
        status, answer = await ask(client, f"key of {name}", f"GET {P}")
        assert status == 403 and "sign in again" in answer["message"]
    assert (await ask(client, "key of user owner", f"GET {P}"))[0] == 200


async def test_a_limited_key_cannot_outlive_its_limit(client):
    brief = (await ask(client, "all", "POST /api_keys", {"key_name": "brief", "expires_at": in_seconds(60)}))[1]["key"]
    for who in (brief, "key of user admin", "key owner", "mine"):
        assert (await ask(client, who, "POST /api_keys", {"key_name": "next"}))[0] == 403
        assert (await ask(client, who, f"PUT {P}/grants", {"group": "mine", "role": "owner"}))[0] == 403
        assert (await ask(client, who, "PATCH /organizations/org-default/members/user%20member", {"role": "admin"}))[0] == 403


async def test_only_an_admin_creates_a_key_that_belongs_to_nobody(client):
    create, wish = "POST /organizations/org-default/api_keys", {"key_name": "ci", "project_id": "mine"}
    assert "user_id" not in (await ask(client, "user admin", create, wish))[1]
    made = (await ask(client, "user developer", create, wish))[1]
    assert (made["user_id"], made["project_id"]) == ("user developer", "mine")
    assert (await ask(client, "user developer", create, wish | {"role": "owner"}))[0] == 403
    assert (await ask(client, "user member", create, wish))[0] == 403
    assert {key["name"] for key in (await ask(client, "user developer", "GET /api_keys"))[1]} == {"ci", "user developer"}
    assert (await ask(client, "user owner", f"DELETE /api_keys/{made['id']}"))[0] == 404
    assert (await ask(client, "user developer", f"DELETE /api_keys/{made['id']}"))[0] == 200


@pytest.mark.parametrize(
    ("wish", "status", "reason"),
    [
        ({"role": "admin"}, 422, "role"),
        ({"role": "viewer", "read_only": True}, 422, "role viewer"),
        ({"branch_id": "dev"}, 422, "project"),
        ({"branch_id": "dev", "project_id": "mine", "role": "owner"}, 422, "viewer or developer"),
        ({"branch_id": "none", "project_id": "mine"}, 404, "branch none"),
        ({"expires_at": "2020-01-01T00:00:00Z"}, 422, "in the past"),
        ({"project_id": "", "role": "developer"}, 422, "is empty"),
        ({"project_id": "mine", "branch_id": ""}, 422, "is empty"),
        ({"project": "mine"}, 422, "did you mean 'project_id'"),
        ({"rol": "viewer"}, 422, "did you mean 'role'"),
        ({"expires_at": ""}, 422, "must be a time"),
        ({"expire_at": "2040-01-01T00:00:00Z"}, 422, "did you mean"),
    ],
)
async def test_a_limit_that_cannot_hold_makes_no_key(client, wish, status, reason):
    found, answer = await ask(client, "all", "POST /api_keys", {"key_name": "x", **wish})
    assert found == status and reason in answer["message"]


async def test_a_key_expires_with_its_sessions(client, services):
    key = (await ask(client, "all", "POST /api_keys", {"key_name": "brief", "expires_at": in_seconds(60)}))[1]
    csrf = {"X-CSRF-Token": (await ask(client, key["key"], "POST /session"))[1]["csrf_token"]}
    assert (await client.get("/api/v2/session", headers=csrf)).status == 200
    await services.log.decide("later", lambda state: setattr(state.narrow_keys[str(key["id"])], "expires_at", time.time()))
    status, answer = await ask(client, key["key"], "GET /projects")
    assert status == 401 and "expired at" in answer["message"]
    assert (await client.get("/api/v2/session", headers=csrf)).status == 401


async def test_the_last_use_of_a_key_is_shown_at_once_and_stored_later(client, services):
    async def used():
        return {key["name"] for key in (await ask(client, "all", "GET /api_keys"))[1] if key["last_used_at"]}

    entries = services.log.number
    await ask(client, "agent", "GET /projects")
    assert (await used(), services.log.number) == ({"all", "agent"}, entries)
    await save_key_uses(services)
    assert (services.key_uses, services.log.number) == ({}, entries + 1)
    assert await used() == {"all", "agent"}


async def test_the_audit_log_has_the_person_and_the_outcome(client):
    await ask(client, "user owner", f"PUT {P}/grants", {"group": "qa", "role": "viewer"})
    await ask(client, "key of user developer", f"DELETE {P}/branches/br")
    await ask(client, "all", "DELETE /organizations/org-default/members/user%20viewer")
    assert (await ask(client, "all", "GET /audit"))[1]["events"][0]["subject"] == "user viewer"
    events = (await ask(client, "user owner", "GET /audit?project_id=mine"))[1]["events"]
    assert [(e["user_name"], e["key_id"] > 0, e["subject"], e["outcome"], e["error_code"]) for e in events] == [
        ("user developer", True, "main", "refused", "FORBIDDEN"),
        ("user owner", False, "group qa: viewer", "succeeded", ""),
    ]
