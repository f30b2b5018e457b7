"""A project as the tests of the public API use it: with a superuser, any role's login, and refusals as values."""

import json
import urllib.error
from datetime import UTC, datetime
from urllib.parse import quote

import psycopg
import pytest

from neon_services.local.services import http
from tests.support.control_plane_support import Project, Whole, create_project

OWNER = "neondb_owner"


def now():
    return datetime.now(UTC).isoformat()


def refusal_of(error):
    """Status and message of an HTTPError."""
    body = error.msg.partition(": ")[2]
    return error.code, json.loads(body)["message"] if body.endswith("}") else body


class ApiProject(Project):
    def __init__(self, whole: Whole, **wish):
        self._open(whole, create_project(whole, wish))

    def _open(self, whole, project_id):
        self.whole, self.id = whole, project_id
        super()._open(whole, project_id)

    def of(self, branch=None):
        return f"{self.path}/branches/{branch or self.main}"

    def refused(self, method, path, body=None, key=None):
        with pytest.raises(urllib.error.HTTPError) as caught:
            http(method, f"{self.whole.control.url}/api/v2{path}", body, token=key or self.whole.control.key)
        return refusal_of(caught.value)

    def add_role(self, name, branch=None, **wish):
        return self.api("POST", f"{self.of(branch)}/roles", {"role": {"name": name, **wish}})["role"].get("password")

    def add_database(self, name, branch=None, owner=OWNER):
        return self.api("POST", f"{self.of(branch)}/databases", {"database": {"name": name, "owner_name": owner}})

    def roles(self, branch=None):
        return sorted(role["name"] for role in self.api("GET", f"{self.of(branch)}/roles")["roles"])

    def databases(self, branch=None):
        return {found["name"]: found["owner_name"] for found in self.api("GET", f"{self.of(branch)}/databases")["databases"]}

    def password(self, role=OWNER, branch=None):
        return self.api("GET", f"{self.of(branch)}/roles/{quote(role, safe='')}/reveal_password")["password"]

    def conninfo(self, role=OWNER, branch=None, database="neondb", password=None):
        return psycopg.conninfo.make_conninfo(
            host=self.endpoint(branch)["host"],
            hostaddr="127.0.0.1",
            port=self.whole.control.proxy_port,
            user=role,
            password=password or self.password(role, branch),
            dbname=database,
            sslmode="require",
            connect_timeout=60,
            options="-c lock_timeout=60s",
        )

    def connect(self, *arguments, **keywords):
        return psycopg.connect(self.conninfo(*arguments, **keywords), autocommit=True)

    def sql(self, *statements, role=OWNER, branch=None, database="neondb"):
        """The rows of the last statement."""
        with self.connect(role, branch, database) as session:
            for statement in statements:
                cursor = session.execute(statement)
            return cursor.fetchall() if cursor.description else []

    def logs_in(self, role, password, branch=None):
        try:
            self.connect(role, branch, "postgres", password).close()
        except psycopg.OperationalError as error:
            assert "password authentication failed" in str(error)
            return False
        return True

    def work(self, action, branch=None):
        return self.api("POST", f"{self.path}/endpoints/{self.endpoint(branch)['id']}/{action}")

    def restore(self, branch=None, source=None, **wish):
        body = {"source_branch_id": source or branch or self.main, **wish}
        return self.api("POST", f"{self.of(branch)}/restore", body)["branch"]

    def preserve(self, branch=None, source=None, **wish):
        """Restore, and return the ID of the preserved branch."""
        self.restore(branch, source, preserve_under_name="kept", **wish)
        return self.branches()["kept"]["id"]

    def protect(self, branch=None, *, protected=True):
        self.api("PATCH", self.of(branch), {"branch": {"protected": protected}})

    def branches(self):
        return {branch["name"]: branch for branch in self.api("GET", f"{self.path}/branches")["branches"]}

    def add_endpoint(self, branch):
        self.api("POST", f"{self.path}/endpoints", {"endpoint": {"branch_id": branch}})

    def configure(self, branch=None, **settings):
        path = f"{self.path}/endpoints/{self.endpoint(branch)['id']}"
        return self.api("PATCH", path, {"endpoint": {"settings": {"pg_settings": settings}}})

    def purge(self):
        for branch in self.branches().values():
            if branch["protected"]:
                self.protect(branch["id"], protected=False)
        self.api("DELETE", self.path)
        self.whole.control.operate("DELETE", f"/project/{self.id}")
