"""Creates and deletes the branches of one pytest worker.

All begin in the run's *template*, which one worker migrates. Each worker has an idle child below it, so that the API lets only
the last worker delete it. Every branch expires unless it is renewed, in case this process is killed, too.
"""

import contextlib
import fcntl
import itertools
import os
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any
from urllib.parse import urlencode, urlsplit

import psycopg

from ..developer.api import Api, ApiFailure

LIFETIME = timedelta(minutes=15)
_READ_CATALOGS = "SELECT count(*) FROM pg_class c JOIN pg_attribute ON attrelid = c.oid JOIN pg_type t ON t.oid = atttypid"

Branch = dict[str, str]  #: the fields of ``plugin.Branch``


@dataclass
class Settings:
    project: str
    parent: str
    database: str
    ahead: int
    run: str
    lock: str  #: a directory


def _expiry() -> dict[str, str]:
    return {"expires_at": f"{datetime.now(UTC) + LIFETIME:%Y-%m-%dT%H:%M:%SZ}"}


def _without_dns(uri: str) -> str:
    """Rewrite a URI of neon-local without DNS and TLS, as neon-local prints its own.

    Drivers agree on no way to resolve a private name or to trust a private CA.

    Postgres is on the API's host. A container does not know on which port it was published, so NEON_PUBLIC_PORT can say that.
    """
    parts = urlsplit(uri)
    endpoint, _, zone = (parts.hostname or "").partition(".")
    host = urlsplit(os.environ.get("NEON_API_HOST", "")).hostname or "127.0.0.1"
    address = f"{f'[{host}]' if ':' in host else host}:{os.environ.get('NEON_PUBLIC_PORT') or parts.port or 5432}"
    local = f"{parts.netloc.rpartition('@')[0]}@{address}{parts.path}"
    return f"postgresql://{local}?sslmode=disable&options=endpoint%3D{endpoint}" if zone == "db.localhost" else uri


def _only(found: list[Any], kind: str, wanted: str, option: str) -> str:
    if len(found) != 1:
        named = f" called {wanted!r}" if wanted else ""
        raise ApiFailure(f"the API key sees {len(found)} {kind}{named}: set {option} to the ID of one")
    return str(found[0]["id"])


class Branches:
    """The branches of one pytest worker. Every method raises ApiFailure."""

    def __init__(self, api: Api, settings: Settings) -> None:
        self._api, self._settings = api, settings
        self._project = self._find_project(settings.project or os.environ.get("NEON_PROJECT_ID", ""))
        self._path = f"/projects/{self._project}/branches"
        self._template_name = f"pytest-{settings.run}"
        self._prefix = f"{self._template_name}-{os.getpid()}-"
        self._template = ""
        self._numbers = itertools.count(1)
        self._prepared: deque[Future[Branch]] = deque()
        self._creating, self._deleting = ThreadPoolExecutor(max(1, settings.ahead)), ThreadPoolExecutor(4)

    def begin(self, migrate: Callable[[Branch], None]) -> None:
        """Find or make the template, and return when the first branches are prepared."""
        with self._alone():
            self._template = self._find_template() or self._make_template(migrate)
            self._create("hold", self._template, [])
        self._prepared.extend(self._creating.submit(self._prepare) for _ in range(self._settings.ahead))
        for branch in self._prepared:
            branch.result()

    def take(self) -> Branch:
        self._prepared.append(self._creating.submit(self._prepare))
        return self._prepared.popleft().result()

    def delete_soon(self, branch_id: str) -> None:
        """Delete a branch in the background. If that fails, ``end`` tries again and reports the error."""
        self._deleting.submit(self._delete, branch_id)

    def renew(self) -> None:
        for branch_id in self._own():
            with _unless(404, 422):  # it was deleted meanwhile, or has children, which keep it
                self._api("PATCH", f"{self._path}/{branch_id}", {"branch": _expiry()})

    def end(self) -> None:
        """Delete this worker's branches, and the template if it is unused.

        Branches are found by name, which also finds one whose creation was not answered.
        """
        self._creating.shutdown(cancel_futures=True)
        self._deleting.shutdown()
        with ThreadPoolExecutor(4) as pool:
            deletions = [pool.submit(self._delete, branch_id) for branch_id in self._own()]
        with self._alone(), _unless(422):  # another worker still has children below it
            if template := self._find_template():
                self._delete(template)
        for deletion in deletions:
            deletion.result()

    @contextlib.contextmanager
    def _alone(self) -> Iterator[None]:
        descriptor = os.open(self._settings.lock, os.O_RDONLY)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield
        finally:
            os.close(descriptor)

    def _find_project(self, wanted: str) -> str:
        query = urlencode({"limit": 400, "search": wanted})
        found = [one for one in self._api("GET", f"/projects?{query}")["projects"] if wanted in ("", one["id"], one["name"])]
        return _only(found, "projects", wanted, "neon_project")

    def _search(self, text: str) -> list[Any]:
        return list(self._api("GET", f"{self._path}?{urlencode({'search': text})}")["branches"])

    def _own(self) -> list[str]:
        return [one["id"] for one in self._search(self._prefix) if one["name"].startswith(self._prefix)]

    def _find_template(self) -> str:
        return next((one["id"] for one in self._search(self._template_name) if one["name"] == self._template_name), "")

    def _find_parent(self, wanted: str) -> str:
        """Return the parent's ID, or "" without a name. The API then takes the key's branch, or the default one."""
        if not wanted:
            return ""
        found = [one for one in self._search(wanted) if wanted in (one["id"], one["name"])]
        return _only(found, "branches", wanted, "neon_parent")

    def _make_template(self, migrate: Callable[[Branch], None]) -> str:
        """Create and migrate the template branch.

        It gets its name last, so that no worker takes a template whose migration has failed.
        """
        branch, endpoint = self._start("migrating", self._find_parent(self._settings.parent))
        migrate(branch)
        self._api.change("POST", f"{endpoint}/suspend")
        self._api("PATCH", f"{self._path}/{branch['id']}", {"branch": {"name": self._template_name, **_expiry()}})
        return branch["id"]

    def _prepare(self) -> Branch:
        branch = self._start(str(next(self._numbers)), self._template)[0]
        try:  # the first session of a compute fetches the catalogs' pages, which the test should not wait for
            with (
                self._api.waiting(lambda: f"a connection to branch {branch['id']}"),
                psycopg.connect(branch["connection_string"], connect_timeout=60) as session,
            ):
                session.execute(_READ_CATALOGS)
        except psycopg.Error as error:
            raise ApiFailure(f"cannot connect to branch {branch['id']}: {error}") from None
        return branch

    def _create(self, name: str, parent: str, endpoints: list[Any]) -> Any:
        branch = {"name": self._prefix + name, "parent_id": parent, **_expiry()}
        try:
            return self._api.change("POST", self._path, {"branch": branch, "endpoints": endpoints})
        except ApiFailure as failure:
            if failure.code == "BRANCHES_LIMIT_EXCEEDED":
                raise ApiFailure(
                    f"the project has no room for more branches: lower neon_ahead ({failure})", failure.status
                ) from None
            raise

    def _start(self, name: str, parent: str) -> tuple[Branch, str]:
        """Create and start a branch, and return it with the path of its endpoint."""
        made, wanted = self._create(name, parent, [{"type": "read_write"}]), self._settings.database
        uris = [one for one in made.get("connection_uris", ()) if wanted in ("", one["connection_parameters"]["database"])]
        if not uris:
            raise ApiFailure(
                f"the API gave no connection string for {wanted or 'any database'}: check neon_database. If that is right, "
                "reset its owner's password on the parent: it is unknown, or also opens a branch that this key may not use"
            )
        endpoint = f"/projects/{self._project}/endpoints/{made['endpoints'][0]['id']}"
        self._api.change("POST", f"{endpoint}/start")
        uri = _without_dns(uris[0]["connection_uri"])
        return {"id": made["branch"]["id"], "project_id": self._project, "connection_string": uri}, endpoint

    def _delete(self, branch_id: str) -> None:
        with _unless(404):
            self._api("DELETE", f"{self._path}/{branch_id}?hard_delete=true")


@contextlib.contextmanager
def _unless(*statuses: int) -> Iterator[None]:
    try:
        yield
    except ApiFailure as failure:
        if failure.status not in statuses:
            raise
