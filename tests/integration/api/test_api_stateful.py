"""Random API calls, SQL and failures against real Postgres, which is the oracle.

After each step the API's lists equal the catalogs, each password that the API shows logs in, no retired password does, and a
call that was answered with an error has changed nothing. NEON_API_EXAMPLES sets the number of projects for a longer run.
"""

import contextlib
import http.client
import os
import urllib.error
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote

import psycopg
import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule, run_state_machine_as_test
from psycopg import sql

from neon_services.local.processes import descendants, kill
from tests.harness.waiting import wait_until
from tests.support.api_support import OWNER, ApiProject, now, refusal_of
from tests.support.control_plane_support import running_whole

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]

MOST_BRANCHES = 4
ROLES = st.sampled_from(["app", "reader", "writer", OWNER, 'O\'Neil "x"/é'])
DATABASES = st.sampled_from(["shop", "stock", "logs", "neondb", "a b/%"])
PICK = st.integers(0, 11)
MOMENTS = st.none() | st.integers(0, 5)  # so many steps ago
#: "NAME" kills that process as soon as the call has written a decision; "NAME before" kills it before the call.
FAULTS = st.sampled_from(
    [None] * 5 + ["asleep", "compute before", "compute", "agent", "pageserver", "control plane", "read-only bucket"]
)
STATEMENTS = [
    "create role {new_role} login password {secret}",
    "alter role {role} password {secret}",
    "alter role {role} password null",
    "alter role {role} nologin",
    "alter role {role} login",
    "alter role {role} valid until '2020-01-01'",
    "alter role {role} rename to {new_role}",
    "drop role {role}",
    "create database {new_database} owner {role}",
    "alter database {database} rename to {new_database}",
    "alter database {database} owner to {role}",
    "alter database {database} set default_transaction_read_only = on",
    "alter database {database} allow_connections false",
    "alter database {database} is_template true",
    "drop database {database}",
    "grant connect on database {database} to {role}",
    "begin; create role {new_role}; rollback",
]
#: Part of most rules: Hypothesis leaves whole rules out of an example, and a rule of its own would seldom meet the others.
SQL = st.lists(st.tuples(st.sampled_from(STATEMENTS), PICK, ROLES, PICK, DATABASES), max_size=3)
SETTINGS = st.sampled_from([{"work_mem": "9MB"}, {"work_mem": "64mb"}, {"max_connections": "40"}, {"max_connections": "2"}, {}])


class Api(RuleBasedStateMachine):
    def __init__(self, whole, seen):
        super().__init__()
        self.whole, self.seen, self.project = whole, seen, ApiProject(whole)
        self.project.add_role("root", superuser=True)
        self.serial, self.moments, self.snapshots = 0, [now()], []
        self.project.make_branch("dev")
        self.retired = {}  # branch: pairs of a role and a password that the API has replaced or deleted there
        self.last = self.observe()

    def teardown(self):
        self.project.purge()

    # -- what there is

    def pick(self, index, statements=()):
        """A branch, on which the statements have run."""
        branch = sorted(self.last, key=lambda i: self.last[i]["name"])[index % len(self.last)]  # Hypothesis prefers 0: not main
        if statements and self.last[branch]["postgres"]:
            with self.superuser(branch) as session:
                for statement, role, new_role, database, new_database in statements:
                    names = {"role": self.existing(branch, "roles", role), "new_role": new_role, "new_database": new_database}
                    names["database"] = self.existing(branch, "databases", database)
                    identifiers = {key: sql.Identifier(name) for key, name in names.items()}
                    with contextlib.suppress(psycopg.DatabaseError):  # Postgres refuses some, such as a name that exists
                        session.execute(sql.SQL(statement).format(secret=self.fresh("secret"), **identifiers))
                        self.seen["statements"] += 1
                    session.rollback()
            self.last = self.observe()
            self.the_api_tells_the_truth()
        return branch

    def existing(self, branch, kind, index):
        """A role or database of the branch, or now and then one that it does not have."""
        names = sorted(self.last[branch][kind].keys() - {"root"})
        return names[index % len(names)] if names and index != 11 else "missing"

    def fresh(self, prefix):
        self.serial += 1
        return f"{prefix}{self.serial}"

    def endpoint_of(self, branch):
        return (self.project.api("GET", f"{self.project.of(branch)}/endpoints")["endpoints"] or [None])[0]

    def superuser(self, branch):
        return self.project.connect("root", branch, "postgres")

    def shown_password(self, role, branch):
        try:
            return self.project.password(role, branch)
        except urllib.error.HTTPError as error:
            assert error.code == 412, error.msg
            return None

    def observe(self):
        """All that a user can see. The lists are read first, when an endpoint may be asleep or may never have run."""
        found = {}
        for branch in self.project.api("GET", f"{self.project.path}/branches")["branches"]:
            i, endpoint = branch["id"], self.endpoint_of(branch["id"])
            found[i] = {key: branch.get(key) for key in ("name", "parent_id", "protected", "default", "last_reset_at")}
            found[i]["roles"] = {role: self.shown_password(role, i) for role in self.project.roles(i)}
            found[i]["databases"] = self.project.databases(i)
            found[i]["settings"] = endpoint and endpoint["settings"]["pg_settings"]
            found[i]["postgres"] = endpoint and self.catalogs(i)
        return found

    def catalogs(self, branch):
        with self.superuser(branch) as session:
            roles = "select rolname, row(a.*)::text from pg_authid a where rolname !~ '^(pg_|neon_|cloud_admin$)'"
            databases = (
                "select datname, pg_get_userbyid(datdba), oid, datistemplate, datallowconn, datconnlimit, datacl::text"
                " from pg_database where datname not in ('postgres', 'template0', 'template1')"
            )
            return {
                "roles": dict(session.execute(roles).fetchall()),
                "databases": {name: tuple(rest) for name, *rest in session.execute(databases)},
                "settings": {name: session.execute(f"show {name}").fetchone()[0] for name in ("work_mem", "max_connections")},
            }

    @invariant()
    def the_api_tells_the_truth(self):
        for branch, found in self.last.items():
            if postgres := found["postgres"]:
                assert found["roles"].keys() == postgres["roles"].keys()
                assert found["databases"] == {name: row[0] for name, row in postgres["databases"].items()}
                for role, password in found["roles"].items():
                    assert password is None or self.project.logs_in(role, password, branch), (role, found["name"])
            assert not self.retired.get(branch, set()) & set(found["roles"].items())
        self.moments.append(now())

    # -- calls and failures

    def kill(self, name):
        control = self.whole.control
        if name == "compute":
            template = descendants(control.agent.popen.pid)[:1]
            kill([pid for pid in descendants(control.agent.popen.pid) if pid not in template])
            return
        process = {"agent": control.agent, "pageserver": self.whole.pageserver, "control plane": control.process}[name]
        process.kill()
        process.start()

    @contextlib.contextmanager
    def read_only_bucket(self):
        entries = self.whole.base / "remote" / "control" / "log"
        mode = entries.stat().st_mode
        entries.chmod(0o555)
        try:
            yield
        finally:
            entries.chmod(mode)

    def send(self, fault, branch, *request):
        """The answer. Raises HTTPError, or another error when the connection is lost."""
        if fault == "asleep" and self.last[branch]["postgres"]:
            self.project.work("suspend", branch)
        elif fault == "compute before":
            self.kill("compute")
        elif fault == "read-only bucket":
            with self.read_only_bucket():
                return self.project.api(*request)
        elif fault and fault != "asleep":
            entries = self.whole.base / "remote" / "control" / "log"
            known = set(entries.glob("*.json"))
            with ThreadPoolExecutor(1) as pool:
                answer = pool.submit(self.project.api, *request)
                wait_until(lambda: answer.done() or set(entries.glob("*.json")) - known, "a decision")
                self.kill(fault)
                return answer.result()
        return self.project.api(*request)

    def call(self, fault, branch, method, path, body=None):
        """The answer of a call that was accepted and is done, else None."""
        before, answer, refusal = self.last, None, None
        try:
            answer = self.send(fault, branch, method, path, body)
        except urllib.error.HTTPError as error:
            refusal = refusal_of(error)
            assert refusal[0] != 500 and (fault or refusal[0] < 500), refusal
        except (OSError, http.client.HTTPException):
            assert fault == "control plane"
        self.seen["accepted" if answer else refusal[0] if refusal else "unanswered"] += 1
        operations = wait_until(self.settled, "the operations to end")
        self.last = wait_until(self.observe, "the services to be back") if fault else self.observe()
        failed = [o for o in (answer or {}).get("operations", []) if operations[o["id"]]["status"] != "finished"]
        if refusal or failed:
            assert self.last == before, refusal or failed
            return None
        return answer

    def settled(self):
        operations = self.project.api("GET", f"{self.project.path}/operations?limit=1000")["operations"]
        return all(found["status"] != "running" for found in operations) and {found["id"]: found for found in operations}

    def retire(self, branch, role, password):
        if password:
            self.retired.setdefault(branch, set()).add((role, password))
            assert not (self.last[branch]["postgres"] and self.project.logs_in(role, password, branch))

    # -- roles and databases

    @rule(index=PICK, statements=SQL, role=ROLES, fault=FAULTS)
    def create_role(self, index, statements, role, fault):
        branch = self.pick(index, statements)
        existed = role in self.last[branch]["roles"]
        if answer := self.call(fault, branch, "POST", f"{self.project.of(branch)}/roles", {"role": {"name": role}}):
            assert not existed and self.last[branch]["roles"][role] == answer["role"]["password"]

    @rule(index=PICK, statements=SQL, which=PICK, fault=FAULTS, delete=st.booleans())
    def reset_password_or_delete_role(self, index, statements, which, fault, delete):
        branch = self.pick(index, statements)
        role = self.existing(branch, "roles", which)
        path, old = f"{self.project.of(branch)}/roles/{quote(role, safe='')}", self.last[branch]["roles"].get(role)
        if answer := self.call(fault, branch, *(("DELETE", path) if delete else ("POST", f"{path}/reset_password"))):
            assert self.last[branch]["roles"].get(role, "gone") == ("gone" if delete else answer["role"]["password"])
            self.retire(branch, role, old)

    @rule(index=PICK, statements=SQL, name=DATABASES, whose=PICK, fault=FAULTS)
    def create_database(self, index, statements, name, whose, fault):
        branch = self.pick(index, statements)
        owner = self.existing(branch, "roles", whose)
        before, body = self.last[branch]["databases"], {"database": {"name": name, "owner_name": owner}}
        if self.call(fault, branch, "POST", f"{self.project.of(branch)}/databases", body):
            assert name not in before and self.last[branch]["databases"] == before | {name: owner}

    @rule(index=PICK, statements=SQL, which=PICK, new_name=st.none() | DATABASES, whose=PICK, fault=FAULTS)
    def change_or_delete_database(self, index, statements, which, new_name, whose, fault):
        branch = self.pick(index, statements)
        name, owner = self.existing(branch, "databases", which), self.existing(branch, "roles", whose)
        path, expected = f"{self.project.of(branch)}/databases/{quote(name, safe='')}", dict(self.last[branch]["databases"])
        request = ("PATCH", path, {"database": {"name": new_name, "owner_name": owner}}) if new_name else ("DELETE", path)
        if self.call(fault, branch, *request):
            del expected[name]
            assert new_name not in expected
            assert self.last[branch]["databases"] == expected | ({new_name: owner} if new_name else {})

    # -- branches and endpoints

    def check_protected_passwords(self, copy, source):
        if self.last[source]["protected"] and copy != source:
            assert not set(self.last[copy]["roles"].values()) & set(self.last[source]["roles"].values()) - {None}

    @rule(index=PICK, statements=SQL, moment=MOMENTS, with_endpoint=st.booleans(), fault=FAULTS)
    def create_branch(self, index, statements, moment, with_endpoint, fault):
        if len(self.last) >= MOST_BRANCHES:
            return self.delete_branch(index, fault)
        parent = self.pick(index, statements)
        wish = {"name": self.fresh("branch"), "parent_id": parent}
        wish |= {} if moment is None else {"parent_timestamp": self.moments[-1 - moment % len(self.moments)]}
        body = {"branch": wish, "endpoints": [{"type": "read_write"}] * with_endpoint}
        if answer := self.call(fault, parent, "POST", f"{self.project.path}/branches", body):
            made = answer["branch"]["id"]
            assert {found["name"] for found in answer["roles"]} == self.last[made]["roles"].keys()
            assert moment is not None or self.last[made]["databases"] == self.last[parent]["databases"]
            self.check_protected_passwords(made, parent)
        return None

    @rule(index=PICK, fault=FAULTS)
    def delete_branch(self, index, fault):
        branch = self.pick(index)
        protected = self.last[branch]["protected"]
        if self.call(fault, branch, "DELETE", self.project.of(branch)):
            assert not protected and branch not in self.last

    @rule(
        index=PICK, statements=SQL, source_index=PICK, moment=MOMENTS, keep=st.sampled_from([True, True, False]), fault=FAULTS
    )
    def restore(self, index, statements, source_index, moment, keep, fault):
        if len(self.last) > MOST_BRANCHES:
            self.delete_branch(index, None)
        branch, source = self.pick(index, statements), self.pick(source_index)
        wish = {"source_branch_id": source}
        wish |= {} if moment is None else {"source_timestamp": self.moments[-1 - moment % len(self.moments)]}
        wish |= {"preserve_under_name": self.fresh("kept")} if keep and len(self.last) <= MOST_BRANCHES else {}
        before = self.last
        if self.call(fault, branch, "POST", f"{self.project.of(branch)}/restore", wish):
            assert moment is not None or self.last[branch]["databases"] == before[source]["databases"]
            self.check_protected_passwords(branch, source)

    @rule(index=PICK, statements=SQL, snapshot=st.none() | PICK, fault=FAULTS)
    def take_or_restore_snapshot(self, index, statements, snapshot, fault):
        branch = self.pick(index, statements)
        if snapshot is None or not self.snapshots:
            if answer := self.call(fault, branch, "POST", f"{self.project.of(branch)}/snapshot?name={self.fresh('snapshot')}"):
                self.snapshots.append((answer["snapshot"]["id"], self.last[branch]["databases"]))
        elif len(self.last) <= MOST_BRANCHES:
            snapshot_id, databases = self.snapshots[snapshot % len(self.snapshots)]
            wish = {"name": self.fresh("restored"), "target_branch_id": branch, "finalize_restore": True}
            if answer := self.call(fault, branch, "POST", f"{self.project.path}/snapshots/{snapshot_id}/restore", wish):
                assert self.last[answer["branch"]["id"]]["databases"] == databases
                self.retired[answer["branch"]["id"]] = set(self.retired.get(branch, ()))

    @rule(index=PICK, fault=FAULTS)
    def toggle_protection(self, index, fault):
        branch = self.pick(index)
        wanted = not self.last[branch]["protected"]
        if self.call(fault, branch, "PATCH", self.project.of(branch), {"branch": {"protected": wanted}}):
            assert self.last[branch]["protected"] == wanted

    @rule(index=PICK, pg_settings=st.none() | SETTINGS, fault=FAULTS)
    def change_endpoint(self, index, pg_settings, fault):
        branch = self.pick(index)
        endpoints, endpoint = f"{self.project.path}/endpoints", self.endpoint_of(branch)
        wish = {"settings": {"pg_settings": pg_settings or {}}}
        if endpoint is None:
            request = ("POST", endpoints, {"endpoint": {"branch_id": branch, **wish}})
        elif pg_settings is None:
            protected = self.last[branch]["protected"]
            if self.call(fault, branch, "DELETE", f"{endpoints}/{endpoint['id']}"):
                assert not protected and self.last[branch]["postgres"] is None
            return
        else:
            request = ("PATCH", f"{endpoints}/{endpoint['id']}", {"endpoint": wish})
        if self.call(fault, branch, *request):
            assert self.last[branch]["postgres"]["settings"].items() >= (pg_settings or {}).items()


def test_the_api_tells_the_truth_through_failures():
    seen = Counter()
    with running_whole("api-stateful") as whole:
        run_state_machine_as_test(
            lambda: Api(whole, seen),
            settings=settings(
                max_examples=int(os.environ.get("NEON_API_EXAMPLES", "3")),
                stateful_step_count=25,
                phases=[Phase.generate],  # each attempt of the shrinker would take a minute
                suppress_health_check=list(HealthCheck),
            ),
        )
    print(dict(seen))
    assert seen["accepted"] and seen[422] and seen["statements"], seen
