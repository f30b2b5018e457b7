"""Responses of the real control plane, over the simulation's models of the nodes, conform to docs/reference/openapi.yaml."""

import re
import time
from dataclasses import replace
from datetime import UTC, datetime

import jsonschema
import msgspec
import yaml

from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.users import Identity, note_sign_in
from neon_services.protocols import row_history
from neon_services.protocols.collations import CollationReport, Mismatch
from neon_services.protocols.follow import Comparison, Facts, Report
from neon_services.protocols.usage import Sample, Samples
from simulation.bucket import BucketClient
from simulation.control_plane import process
from simulation.control_plane.catalogs import Roles
from simulation.control_plane.nodes import ComputeHost
from simulation.control_plane.profile import Profile
from simulation.control_plane.world import World
from tools.reference.pages import DIRECTORY


def closed(schema):
    """The same document, in which an object may have no field that is not listed."""
    if not isinstance(schema, dict):
        return schema
    return {name: closed(value) for name, value in schema.items()} | (
        {"additionalProperties": False} if "properties" in schema else {}
    )


DOCUMENT = closed(yaml.safe_load((DIRECTORY / "openapi.yaml").read_text()))


def validate(value, described):
    if "$ref" in described:
        described = DOCUMENT["components"]["responses"][described["$ref"].rpartition("/")[2]]
    if "content" not in described:
        assert value is None
        return
    schema = described["content"]["application/json"]["schema"] | {"components": DOCUMENT["components"]}
    jsonschema.Draft202012Validator(schema).validate(value)


class Client:
    """Validates each request body and response, and records which operations have succeeded."""

    def __init__(self, world):
        self.world = world
        self.succeeded = set()

    async def __call__(self, line, body=None, *, error=None):
        method, url = line.split()
        matching = (path for path in DOCUMENT["paths"] if re.fullmatch(re.sub(r"{\w+}", "[^/]+", path), url.partition("?")[0]))
        path = min(matching, key=lambda path: path.count("{"))
        operation = DOCUMENT["paths"][path][method.lower()]
        if body is not None and error is None:
            validate(body, operation["requestBody"])
        status, answer = await self.world.ask(method, f"/api/v2{url}", {} if body is None else body, timeout_s=200)
        assert status == error if error else status < 300, (line, status, answer)
        validate(answer, operation["responses"][str(status)])
        if error is None or min(operation["responses"]) >= "400":  # such a route has no success
            self.succeeded.add((path, method.lower()))
        return answer


def in_seconds(seconds):
    return datetime.fromtimestamp(time.time() + seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


async def use_catalog(call, branch):
    await call(f"POST {branch}/roles", {"role": {"name": "app"}})
    await call(f"POST {branch}/roles", {"role": {"name": "app"}}, error=409)
    await call(f"POST {branch}/roles/app/reset_password")
    await call(f"POST {branch}/roles/app/reveal_password")
    await call(f"POST {branch}/databases", {"database": {"name": "shop", "owner_name": "neondb_owner"}})
    for rest in ("roles", "roles/app", "roles/app/reveal_password", "databases", "databases/neondb"):
        await call(f"GET {branch}/{rest}")
    await call(f"PATCH {branch}/databases/neondb", {"database": {"name": "store"}})
    await call(f"DELETE {branch}/databases/neondb")
    for roles in call.world.roles.values():
        roles.verifiers["app"] = "set by SQL"
    await call(f"GET {branch}/roles/app/reveal_password", error=412)
    await call(f"DELETE {branch}/roles/app")


async def use_endpoints(call, project, branch_id):
    await call(f"POST {project}/endpoints", {"endpoint": {"type": "read_write"}}, error=409)
    made = await call(f"POST {project}/endpoints", {"endpoint": {"branch_id": branch_id, "name": "second"}})
    endpoint = f"{project}/endpoints/{made['endpoint']['id']}"
    settings = {"pg_settings": {"work_mem": "8MB"}, "preload_libraries": {"enabled_libraries": ["pg_cron"]}}
    await call(f"PATCH {endpoint}", {"endpoint": {"settings": settings, "autoscaling_limit_max_cu": 2}})
    for action in ("start", "restart", "suspend"):
        await call(f"POST {endpoint}/{action}")
    for path in (
        endpoint,
        f"{endpoint}/logs",
        f"{endpoint}/metrics",
        f"{project}/endpoints",
        f"{project}/branches/{branch_id}/endpoints",
    ):
        await call(f"GET {path}")
    logs = f"{project}/branches/{branch_id}/logs"
    assert (await call(f"POST {logs}/query", {"start_time": "2000-01-01T00:00:00Z"}))["logs"]
    await call(f"GET {logs}/fields")
    await call(f"GET {logs}/fields/source/values")
    await call(f"DELETE {endpoint}")


async def use_snapshots(call, project, branch):
    made = await call(f"POST {branch}/snapshot?name=before&expires_at={in_seconds(86400)}")
    await call(f"POST {branch}/snapshot", {"lsn": "0/1"}, error=422)
    snapshot = f"{project}/snapshots/{made['snapshot']['id']}"
    await call(f"GET {project}/snapshots")
    await call(f"PATCH {snapshot}", {"snapshot": {"name": "kept", "expires_at": None}})
    schedule = {"schedule": [{"frequency": "yearly", "month": 2, "day": 3, "hour": 0, "retention_seconds": 86400}]}
    await call(f"PUT {branch}/backup_schedule", schedule)
    assert await call(f"GET {branch}/backup_schedule") == schedule
    restored = await call(f"POST {snapshot}/restore", {"name": "restored"})
    await call(f"POST {project}/branches/{restored['branch']['id']}/finalize_restore", {"name": "old"})
    assert await call(f"GET {project}/branches/{restored['branch']['id']}/backup_schedule") == schedule
    assert await call(f"GET {branch}/backup_schedule") == {"schedule": []}
    await call(f"DELETE {snapshot}")


async def use_branches(call, project, main_id):
    body = {"branch": {"name": "dev", "expires_at": in_seconds(86400)}, "annotation_value": {"pr": "1"}}
    branch_id = (await call(f"POST {project}/branches", body))["branch"]["id"]
    await call(f"POST {project}/branches", body, error=409)
    branch = f"{project}/branches/{branch_id}"
    await use_endpoints(call, project, branch_id)
    await call(f"PATCH {branch}", {"branch": {"expires_at": None}})
    await call(f"POST {branch}/restore", {"source_branch_id": main_id})
    for rest in ("", "/buckets", "/functions", "/schema?db_name=neondb", "/compare_schema?db_name=neondb"):
        await call(f"GET {branch}{rest}")
    await call(f"GET {branch}/credentials", error=404)
    await call(f"GET {project}/branches/{main_id}/collations")
    await call(f"POST {project}/branches/{main_id}/collations/refresh", {"database": "neondb"})
    await call(f"POST {branch}/set_as_primary")
    await call(f"DELETE {branch}", error=422)
    await call(f"POST {project}/branches/{main_id}/set_as_default")
    await call(f"POST {project}/branches", {"endpoints": [{"type": "read_write"}]})
    for rest in ("", "?limit=1", "/count"):
        await call(f"GET {project}/branches{rest}")
    assert await call(f"DELETE {branch}") is not None
    assert await call(f"DELETE {branch}") is None
    await call(f"GET {branch}", error=404)
    listed = (await call(f"GET {project}/branches?include_deleted=true"))["branches"]
    assert [one["id"] for one in listed if "recovery" in one] == [branch_id]
    await call(f"POST {branch}/recover")
    await call(f"DELETE {branch}?hard_delete=true")
    await call(f"POST {branch}/recover", error=404)


async def use_upgrade(call, project):
    for name in ("ch1", "ch2"):
        body = {"url": f"http://{name}:3079", "pg_versions": [15, 17]}
        assert (await call.world.ask("POST", f"/control/v1/compute_host/{name}", body))[0] == 200
    branch_id = (await call(f"POST {project}/branches"))["branch"]["id"]
    upgrade = f"POST {project}/branches/{branch_id}/upgrade"
    for wish, relation in (({"name": "rehearsal"}, "parent_id"), ({"finalize": True}, "id")):
        (operation,) = (await call(upgrade, {"pg_version": 17} | wish))["operations"]
        while operation["status"] == "running":  # the simulated bucket can be slow
            operation = (await call(f"GET {project}/operations/{operation['id']}"))["operation"]
        branch = (await call(f"GET {project}/branches/{operation['branch_id']}"))["branch"]
        assert (branch[relation], branch["pg_version"]) == (branch_id, 17)
    await call(upgrade, {"pg_version": 17}, error=422)


async def use_masking(call, project):
    names = dict.fromkeys(("database_name", "schema_name", "table_name", "column_name"), "*")
    create, keep = f"POST {project}/branch_anonymized", names | {"keep": True}
    for rules, reason in (([names], "exactly one"), ([names | {"masking_value": ""}], "wildcard"), ([keep, keep], "twice")):
        assert reason in (await call(create, {"masking_rules": rules}, error=422))["message"]
    await call(create, {"start_anonymization": False}, error=422)
    made = await call(create, {"branch_create": {"endpoints": [{"type": "read_write"}]}, "masking_rules": [keep]})
    await call(f"PUT {project}/branches/{made['branch']['id']}/approved_masking_rules", {"masking_rules": [keep]})
    for rest in ("anonymized_status", "masking_rules", "approved_masking_rules"):
        await call(f"GET {project}/branches/{made['branch']['id']}/{rest}")
    await call(f"POST {project}/branches/{made['branch']['id']}/anonymize")
    await call(f"PUT {project}/branches/{made['branch']['id']}/refresh_schedule", {"interval_seconds": 86400})


async def use_history(call, project):
    history = f"{project}/branches/{(await call(f'POST {project}/branches'))['branch']['id']}/history"
    job = await call(f"POST {history}/transactions", {"tables": ["t"]})
    for kind in ("transaction", "undo"):
        await call(f"POST {history}/{kind}", {"transaction_id": job["result"]["transactions"][0]["id"]})
    for kind, body in (("diff", None), ("check", {"locks_only": True}), ("advise", {"statement": "table t"})):
        await call(f"POST {history}/{kind}", body)
    for method in ("GET", "DELETE"):
        await call(f"{method} {history}/jobs/{job['id']}")


def finished_job(path, body):
    commit = row_history.Moment(**body["config"]["spec"]["history"]["after"]) if body else row_history.Moment("0", 0)
    listed = row_history.Transaction(row_history.transaction_id(7, commit), 7, datetime.now(UTC), 0, [], False, False)
    return msgspec.to_builtins(row_history.Status(path[-2], "finished", result=row_history.Report([listed], columns="")))


async def use_following(call):
    made = await call("POST /projects/follow", {"name": "old", "method": "logical", "source": {"host": "db", "dbname": "a"}})
    project = f"/projects/{made['project']['id']}"
    await call(f"PATCH {project}/follow", {"source": {"password": "new"}})
    await call(f"POST {project}/cutover", error=422)

    def finish_copy(state):
        state.project(made["project"]["id"]).follow.copied_at = time.time()

    log = ControlLog(BucketClient(call.world.bucket, call.world.clients.loop), writer="tests", now=time.time)
    await log.decide("the first copy is complete", finish_copy)
    await call(f"POST {project}/follow/verify", {"max_rate_mb": 5})
    await call(f"GET {project}/follow")
    await call(f"POST {project}/cutover", {"force": True})


async def use_people(call, project, main_id):
    def add_user(state):
        note_sign_in(state, ada, time.time(), time.time() + 3600, in_admin_group=False)

    ada, org = Identity("https://id.example.org", "1", "Ada", "ada@example.org", ["dev"]), "/organizations/org-default"
    log = ControlLog(BucketClient(call.world.bucket, call.world.clients.loop), writer="tests", now=time.time)
    await log.decide("a sign-in", add_user)
    member = f"{org}/members/{ada.user_id}"
    for who in ({"user_id": ada.user_id}, {"group": "dev"}):
        await call(f"PUT {project}/grants", who | {"role": "developer"})
    await call(f"PATCH {member}", {"role": "admin"})
    wish = {"project_id": project.rpartition("/")[2], "branch_id": main_id, "expires_at": in_seconds(3600)}
    key = await call(f"POST {org}/api_keys", {"key_name": "agent", **wish})
    for path in (org, member, f"{org}/members", f"{org}/api_keys", "/api_keys", f"{project}/grants"):
        await call(f"GET {path}")
    await call(f"DELETE {org}/api_keys/{key['id']}")
    await call(f"DELETE {member}")
    await call(f"POST {project}/branches/{main_id}/personal_login", {"role_name": "neondb_owner"})
    await call(f"PATCH {project}", {"project": {"settings": {"quota": {"branches_limit": 100}}}})


async def use_everything(call, monkeypatch):
    fields = {
        "settings": {"allowed_ips": {"ips": ["192.0.2.0/24"]}},
        "default_endpoint_settings": {"suspend_timeout_seconds": -1},
    }
    made = await call("POST /projects", {"project": fields})
    project, main_id = f"/projects/{made['project']['id']}", made["branch"]["id"]
    await call(f"PATCH {project}", {"project": {"name": "shop"}})
    for rest in ("", "/operations", f"/operations/{made['operations'][0]['id']}", "/available_preload_libraries"):
        await call(f"GET {project}{rest}")
    await call(f"GET {project}/connection_uri?database_name=neondb&role_name=neondb_owner")
    for path, item in DOCUMENT["paths"].items():
        for parameter in item.get("get", {}).get("parameters", ()):
            if parameter["name"] == "limit":
                most = int(re.search(r"from 1 to (\d+)", parameter["schema"]["description"])[1])
                ids = {"project_id": made["project"]["id"], "endpoint_id": made["endpoints"][0]["id"], "branch_id": main_id}
                url = path.format(**ids, field_name="source", org_id="org-default")
                url += f"?granularity=hourly&from={in_seconds(-60)}&to={in_seconds(60)}&" if "consumption" in url else "?"
                await call(f"GET {url}limit={most}")
                await call(f"GET {url}limit={most + 1}", error=422)
    await use_people(call, project, main_id)
    await use_catalog(call, f"{project}/branches/{main_id}")
    await use_branches(call, project, main_id)
    await use_snapshots(call, project, f"{project}/branches/{main_id}")
    await use_masking(call, project)
    await use_history(call, project)
    await use_upgrade(call, project)
    await use_following(call)
    assert all(node["reachable"] for node in (await call("GET /cluster"))["nodes"]), "although the models report no usage"
    for action in ("drain", "activate"):
        await call(f"POST /cluster/nodes/compute_host/ch1/{action}")
    await call(f"DELETE {project}")
    await call("GET /projects?recoverable=true")
    await call(f"POST {project}/recover")

    for path in ("/users/me", "/users/me/organizations", "/auth", "/regions", "/projects/shared", "/api_keys"):
        await call(f"GET {path}")
    for method in ("POST", "GET", "DELETE"):
        await call(f"{method} /session")
    key = await call("POST /api_keys", {"key_name": "reader", "read_only": True})
    with monkeypatch.context() as patch:
        patch.setattr(process, "API_KEY", key["key"])
        await call(f"DELETE {project}", error=403)
    await call(f"DELETE /api_keys/{key['id']}")
    monkeypatch.setattr(process, "API_KEY", key["key"])
    await call("GET /projects", error=401)


def complete_the_models(monkeypatch):
    """Add what the simulation does not model: schemas, libraries and databases, the same on all branches."""
    modelled, stored = ComputeHost.handle, Roles.stored
    answers = {"schema": {"sql": "CREATE TABLE t ();\n"}, "libraries": {"libraries": {"pg_cron": "1.6"}}}
    answers["collations"] = msgspec.to_builtins(CollationReport([Mismatch("neondb", "default", "2.36", "2.41", 1, ["i"])]))
    answers["logs"] = {"lines": ["2001-01-01 00:00:00.000 UTC [1] LOG:  checkpoint starting"], "cursor": "0123abcd-64"}
    answers["metrics"] = msgspec.to_builtins(Samples(10, [Sample(1, 0.5, 1 << 20, 2, None, 0)]))
    answers["follow"] = msgspec.to_builtins(Report("ended", facts=Facts(15, "a", [], {}), comparison=Comparison()))
    databases = [{"oid": 16384, "name": "neondb", "owner": "neondb_owner"}]

    def handle(host, method, path, body):
        if path[-1] == "history":
            return finished_job(path, body)
        return "" if path[-1] == "copy" else answers.get(path[-1]) or modelled(host, method, path, body)

    monkeypatch.setattr(ComputeHost, "handle", handle)
    monkeypatch.setattr(Roles, "stored", lambda roles: stored(roles) | {"databases": databases})


def test_every_operation_responds_as_documented(monkeypatch):
    class Tour(World):
        def _run(self):
            for work in (self._set_up, lambda: use_everything(client, monkeypatch)):
                task = self.clients.loop.create_task(work())
                self.until(3600, task.done, "the requests are answered")
                task.result()

    complete_the_models(monkeypatch)
    world = Tour(1, draw=lambda rng: replace(Profile.draw(rng), control_planes=1, death=0, busy=0))
    client = Client(world)
    world.run()
    assert client.succeeded == {(path, method) for path, item in DOCUMENT["paths"].items() for method in item}
