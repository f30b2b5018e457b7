"""Roles and databases of a branch.

They are in the log, so that they can be listed while the branch sleeps, and in Postgres, which has the last word: a change
is answered when the branch's endpoint has carried it out. What is done by SQL is not listed here.
"""

import time
from collections.abc import Callable
from typing import TypeVar

import msgspec
from aiohttp import web

from neon_services.control_plane.api import objects
from neon_services.control_plane.api.services import Services, add_operation
from neon_services.control_plane.api.shape import API_KEY, STATE, read_body
from neon_services.control_plane.secrets import PasswordSeal, new_password, scram_verifier
from neon_services.control_plane.state import ApiKey, Branch, CatalogChange, Database, Refused, Role, State
from neon_services.ground.http import json_response

T = TypeVar("T")

_NAME_MAX, _IDENTIFIER_MAX_BYTES = 256, 63
#: Roles of the system, and databases that every server has.
_RESERVED = frozenset({"cloud_admin", "neon_superuser", "postgres", "template0", "template1", "public", "none"})


class RoleWish(msgspec.Struct):
    """A new role. ``superuser`` is ours: such a role may also run programs on the compute host."""

    name: str
    no_login: bool = False
    superuser: bool = False


class RoleBody(msgspec.Struct):
    """The body of POST."""

    role: RoleWish


class DatabaseWish(msgspec.Struct):
    """A new or changed database."""

    name: str | None = None
    owner_name: str | None = None


class DatabaseBody(msgspec.Struct):
    """The body of POST and PATCH."""

    database: DatabaseWish


def check_name(text: str, what: str) -> str:
    """A name for people. Raises Refused."""
    if not text.strip() or len(text) > _NAME_MAX or not text.isprintable():
        raise Refused(422, f"the {what} must have 1 to {_NAME_MAX} printable characters, not {text[:40]!r}")
    return text


def check_identifier(text: str, what: str) -> str:
    """A name for Postgres. Raises Refused."""
    if not text or len(text.encode()) > _IDENTIFIER_MAX_BYTES or not text.isprintable():
        raise Refused(422, f"the {what} must have 1 to {_IDENTIFIER_MAX_BYTES} bytes of printable text, not {text[:40]!r}")
    if text.lower() in _RESERVED or text.startswith("pg_"):
        raise Refused(422, f"the {what} {text!r} is taken by the system: choose another one")
    return text


def _note(branch: Branch, change: CatalogChange) -> None:
    if any(change.name in (due.name, due.new_name) and change.kind != due.kind for due in branch.catalog_changes.values()):
        raise Refused(
            423, f"an earlier change of {change.name!r} has not reached a compute yet: start the branch's endpoint first"
        )
    branch.note(change)


def add_role(branch: Branch, name: str, seal: PasswordSeal, *, no_login: bool = False, superuser: bool = False) -> str:
    """Add a role to a draft, or give it a new password; the password. Without login there is none."""
    now, password = time.time(), "" if no_login else new_password()
    known = branch.roles.get(name)
    branch.roles[name] = Role(
        created_at=known.created_at if known else now,
        updated_at=now,
        verifier=scram_verifier(password) if password else "",
        password=seal.seal(password, name) if password else "",
        no_login=no_login,
        superuser=superuser or (known is not None and known.superuser),
    )
    _note(branch, CatalogChange(kind="role", name=name))
    return password


def check_may_log_in(key: ApiKey, name: str, role: Role) -> None:
    """Whether the owner of a key may have a role's password: it opens what the role may do. Raises Refused."""
    if key.read_only:
        raise Refused(403, f"the API key {key.name!r} may only read, and whoever has a password can write")
    if role.superuser and key.project:
        raise Refused(403, f"role {name} is a superuser, who can reach the compute host: a key for one project is not enough")


def add_database(branch: Branch, name: str, owner: str) -> None:
    """Add a database to a draft, or give it another owner."""
    now, known = time.time(), branch.databases.get(name)
    number = known.id if known else max((database.id for database in branch.databases.values()), default=0) + 1
    branch.databases[name] = Database(id=number, owner=owner, created_at=known.created_at if known else now, updated_at=now)
    _note(branch, CatalogChange(kind="database", name=name))


class CatalogHandlers:
    """The routes below a branch that concern roles and databases."""

    def __init__(self, services: Services) -> None:
        self._services = services

    def routes(self) -> list[web.RouteDef]:
        """All of them."""
        branch = "/projects/{project}/branches/{branch}"
        role, database = f"{branch}/roles/{{role:[^/]+}}", f"{branch}/databases/{{database:[^/]+}}"  # braces, too
        return [
            web.get(f"{branch}/roles", self.list_roles),
            web.post(f"{branch}/roles", self.create_role),
            web.get(role, self.get_role),
            web.delete(role, self.delete_role),
            web.get(f"{role}/reveal_password", self.reveal_password),
            web.post(f"{role}/reveal_password", self.reveal_password),  # neon-api does
            web.post(f"{role}/reset_password", self.reset_password),
            web.get(f"{branch}/databases", self.list_databases),
            web.post(f"{branch}/databases", self.create_database),
            web.get(database, self.get_database),
            web.patch(database, self.update_database),
            web.delete(database, self.delete_database),
        ]

    def _branch(self, request: web.Request) -> tuple[str, Branch]:
        branch_id = request.match_info["branch"]
        return branch_id, request[STATE].project(request.match_info["project"]).branch(branch_id)

    def _role(self, request: web.Request) -> tuple[str, str, Role]:
        branch_id, branch = self._branch(request)
        name = request.match_info["role"]
        if name not in branch.roles:
            raise Refused(404, f"role {name} does not exist on branch {branch_id}")
        return branch_id, name, branch.roles[name]

    def _database(self, request: web.Request) -> tuple[str, str, Database]:
        branch_id, branch = self._branch(request)
        name = request.match_info["database"]
        if name not in branch.databases:
            raise Refused(404, f"database {name} does not exist on branch {branch_id}")
        return branch_id, name, branch.databases[name]

    async def _change(self, request: web.Request, what: str, change: Callable[[Branch], None]) -> tuple[str, Branch, str]:
        """Decide and have Postgres do it: the branch's id, the branch as it was decided, and the operation."""
        project_id, branch_id = request.match_info["project"], request.match_info["branch"]
        before, operation = request[STATE].project(project_id).branch(branch_id), ""
        noted: dict[str, CatalogChange] = {}

        def decide(state: State) -> Branch:
            nonlocal operation
            project = state.project(project_id)
            branch = project.branch(branch_id)
            due = set(branch.catalog_changes)
            change(branch)
            noted.clear()
            noted.update({number: branch.catalog_changes[number] for number in branch.catalog_changes.keys() - due})
            operation = add_operation(project, "apply_config", branch=branch_id)
            return branch

        def undo(state: State) -> None:
            branch = state.project(project_id).branch(branch_id)
            for number, change in noted.items():
                branch.catalog_changes.pop(number, None)
                for name in filter(None, (change.name, change.new_name)):
                    _restore(branch.roles, before.roles, name)
                    _restore(branch.databases, before.databases, name)

        branch = await self._services.change(project_id, f"{what} of {branch_id}", decide)
        await self._services.apply_catalog(project_id, branch_id, undo)
        return branch_id, branch, operation

    def _answer(self, request: web.Request, body: dict[str, object], operation: str, status: int = 200) -> web.Response:
        operations = self._services.operations(request.match_info["project"], [operation])
        return json_response(body | {"operations": operations}, status)

    # -- roles

    async def list_roles(self, request: web.Request) -> web.Response:
        """All roles."""
        branch_id, branch = self._branch(request)
        return json_response({"roles": [objects.role(branch_id, name, role) for name, role in branch.roles.items()]})

    async def get_role(self, request: web.Request) -> web.Response:
        """One role."""
        return json_response({"role": objects.role(*self._role(request))})

    async def create_role(self, request: web.Request) -> web.Response:
        """A role with a random password."""
        wish = (await read_body(request, RoleBody)).role
        name, password = check_identifier(wish.name, "role name"), ""
        if wish.superuser and request[API_KEY].project:
            raise Refused(403, "a key for one project makes no superusers: they could reach the compute host")

        def create(branch: Branch) -> None:
            nonlocal password
            if name in branch.roles:
                raise Refused(409, f"role {name} already exists")
            password = add_role(branch, name, self._services.seal, no_login=wish.no_login, superuser=wish.superuser)

        branch_id, branch, operation = await self._change(request, f"create role {name}", create)
        body = objects.role(branch_id, name, branch.roles[name], password or None)
        return self._answer(request, {"role": body}, operation, 201)

    async def reset_password(self, request: web.Request) -> web.Response:
        """A new random password; the old one no longer works."""
        _, name, role = self._role(request)
        check_may_log_in(request[API_KEY], name, role)
        password = ""
        if role.no_login:
            raise Refused(422, f"role {name} cannot log in, so it has no password")

        def reset(branch: Branch) -> None:
            nonlocal password
            password = add_role(branch, name, self._services.seal)

        branch_id, branch, operation = await self._change(request, f"reset password {name}", reset)
        return self._answer(request, {"role": objects.role(branch_id, name, branch.roles[name], password)}, operation)

    async def reveal_password(self, request: web.Request) -> web.Response:
        """The password that was set here."""
        _, name, role = self._role(request)
        check_may_log_in(request[API_KEY], name, role)
        if not role.password:
            raise Refused(412, f"the password of role {name} is not stored: reset it to get a new one")
        return json_response({"password": self._services.seal.open(role.password, name)})

    async def delete_role(self, request: web.Request) -> web.Response:
        """Delete a role; what it owns goes to the owners of its databases."""
        branch_id, name, role = self._role(request)

        def delete(branch: Branch) -> None:
            if owned := [database for database, found in branch.databases.items() if found.owner == name]:
                raise Refused(422, f"role {name} owns database {owned[0]}: give it another owner first")
            if branch.roles.pop(name, None) is not None:
                _note(branch, CatalogChange(kind="delete_role", name=name))

        _, _, operation = await self._change(request, f"delete role {name}", delete)
        return self._answer(request, {"role": objects.role(branch_id, name, role)}, operation)

    # -- databases

    async def list_databases(self, request: web.Request) -> web.Response:
        """All databases."""
        branch_id, branch = self._branch(request)
        found = [objects.database(branch_id, name, database) for name, database in branch.databases.items()]
        return json_response({"databases": found})

    async def get_database(self, request: web.Request) -> web.Response:
        """One database."""
        return json_response({"database": objects.database(*self._database(request))})

    async def create_database(self, request: web.Request) -> web.Response:
        """A database that belongs to a role."""
        wish = (await read_body(request, DatabaseBody)).database
        name, owner = check_identifier(wish.name or "", "database name"), wish.owner_name or ""

        def create(branch: Branch) -> None:
            if name in branch.databases:
                raise Refused(409, f"database {name} already exists")
            _check_owner(branch, owner)
            add_database(branch, name, owner)

        branch_id, branch, operation = await self._change(request, f"create database {name}", create)
        return self._answer(request, {"database": objects.database(branch_id, name, branch.databases[name])}, operation, 201)

    async def update_database(self, request: web.Request) -> web.Response:
        """Another name, another owner, or both."""
        wish = (await read_body(request, DatabaseBody)).database
        _, old, _ = self._database(request)
        name = check_identifier(wish.name or old, "database name")

        def update(branch: Branch) -> None:
            if name != old:
                if name in branch.databases:
                    raise Refused(409, f"database {name} already exists")
                _note(branch, CatalogChange(kind="rename_db", name=old, new_name=name))
                branch.databases = {name if n == old else n: database for n, database in branch.databases.items()}
                branch.databases[name].updated_at = time.time()
            if wish.owner_name is not None and wish.owner_name != branch.databases[name].owner:
                _check_owner(branch, wish.owner_name)
                if name != old:
                    raise Refused(422, "change the name and the owner of a database one after the other")
                add_database(branch, name, wish.owner_name)

        branch_id, branch, operation = await self._change(request, f"change database {old}", update)
        return self._answer(request, {"database": objects.database(branch_id, name, branch.databases[name])}, operation)

    async def delete_database(self, request: web.Request) -> web.Response:
        """Delete a database; its sessions are ended."""
        branch_id, name, database = self._database(request)

        def delete(branch: Branch) -> None:
            if branch.databases.pop(name, None) is not None:
                _note(branch, CatalogChange(kind="delete_db", name=name))

        _, _, operation = await self._change(request, f"delete database {name}", delete)
        return self._answer(request, {"database": objects.database(branch_id, name, database)}, operation)


def _check_owner(branch: Branch, owner: str) -> None:
    if owner not in branch.roles:
        raise Refused(422, f"owner_name: role {owner!r} does not exist on this branch")


def _restore(now: dict[str, T], before: dict[str, T], name: str) -> None:
    if name in before:
        now[name] = before[name]
    else:
        now.pop(name, None)
