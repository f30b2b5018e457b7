"""Roles and databases of a branch. Postgres's catalogs say what there is, and Postgres answers each change."""

import time
from typing import Annotated, TypedDict

import msgspec
from aiohttp import web
from msgspec.structs import replace

from neon_services.control_plane.api import resources, responses
from neon_services.control_plane.api.authorization import CALLER, STATE, is_read_only, project_of
from neon_services.control_plane.api.catalog_work import change_catalog, with_own_password
from neon_services.control_plane.api.middleware import read_body
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.state.catalogs import SYSTEM_DATABASES, SYSTEM_ROLES, Catalog
from neon_services.control_plane.state.model import Branch, CatalogChange, Database, Refused, Role
from neon_services.control_plane.state.passwords import known_password, with_new_password
from neon_services.control_plane.state.rights import Caller, covers, is_restricted
from neon_services.control_plane.state.secrets import PasswordSeal
from neon_services.ground.openapi import route
from neon_services.ground.validation import about
from neon_services.protocols.api_errors import Cause
from neon_services.protocols.catalogs import NOT_UTF8
from neon_services.protocols.personal_logins import is_personal

_NAME_MAX, _IDENTIFIER_MAX_BYTES = 256, 63
_RESERVED = SYSTEM_ROLES | SYSTEM_DATABASES | {"public", "none"}
_FIRST_OID = 16384  # a database that SQL has made has its oid as its id


class RoleWish(msgspec.Struct):
    """A new role. Neon has no ``superuser``."""

    name: str
    no_login: Annotated[bool, about("The role cannot log in and has no password.")] = False
    superuser: Annotated[bool, about("It can run programs on the compute host. Only for an admin.")] = False


class RoleBody(msgspec.Struct):
    """The request to create a role."""

    role: RoleWish


class DatabaseWish(msgspec.Struct):
    """A new or changed database."""

    name: Annotated[str | None, about("Required at creation.")] = None
    owner_name: Annotated[str | None, about("Required at creation.")] = None


class DatabaseBody(msgspec.Struct):
    """The request to create or update a database."""

    database: DatabaseWish


class RoleList(TypedDict):
    roles: list[resources.Role]


class OneRole(TypedDict):
    role: resources.Role


class RoleResult(OneRole, resources.Operations):
    pass


class Password(TypedDict):
    password: str


class DatabaseList(TypedDict):
    databases: list[resources.Database]


class OneDatabase(TypedDict):
    database: resources.Database


class DatabaseResult(OneDatabase, resources.Operations):
    pass


def check_name(text: str, what: str) -> str:
    """Validate and return a display name. Raises Refused."""
    if not text.strip() or len(text) > _NAME_MAX or not text.isprintable():
        raise Refused(422, f"the {what} must have 1 to {_NAME_MAX} printable characters, not {text[:40]!r}")
    return text


def check_identifier(text: str, what: str) -> str:
    """Validate and return the name of a Postgres role or database. Raises Refused."""
    if not text or len(text.encode()) > _IDENTIFIER_MAX_BYTES or not text.isprintable():
        raise Refused(422, f"the {what} must have 1 to {_IDENTIFIER_MAX_BYTES} bytes of printable text, not {text[:40]!r}")
    if text.lower() in _RESERVED or text.startswith("pg_") or is_personal(text):
        raise Refused(422, f"the {what} {text!r} is reserved by the system: choose another one")
    return text


def add_role(
    branch: Branch, name: str, seal: PasswordSeal, *, no_login: bool = False, superuser: bool = False, password: str = ""
) -> str:
    """Add a role for the first compute of a new project to create. Return its password, or "" for a role without login."""
    branch.roles[name], chosen = _new_role(name, seal, no_login=no_login, superuser=superuser, password=password)
    branch.note(CatalogChange(kind="role", name=name))
    return chosen or ""


def _new_role(name: str, seal: PasswordSeal, *, no_login: bool, superuser: bool, password: str = "") -> tuple[Role, str | None]:
    role = Role(time.time(), time.time(), no_login=no_login, superuser=superuser)
    return (role, None) if no_login else with_new_password(name, role, seal, password)


def add_database(branch: Branch, name: str, owner: str) -> None:
    """Add a database for the first compute of a new project to create."""
    branch.databases[name] = Database(len(branch.databases) + 1, owner, time.time(), time.time())
    branch.note(CatalogChange(kind="database", name=name, first=True))


def _check_password_access(caller: Caller, name: str, role: Role, *, read_only: bool) -> None:
    """Raise Refused unless the caller may have a role's password, which gives all rights of the role."""
    if read_only:
        holder = caller.key.name if caller.key else caller.name
        raise Refused(403, f"the API key {holder!r} may only read, and a password would give write access")
    if (role.superuser or role.reaches_host) and not caller.is_admin:
        raise Refused(
            403,
            f"role {name} is a superuser, or can reach the compute host: that needs a cluster administrator",
        )


def _stored_password(name: str, role: Role, seal: PasswordSeal) -> str:
    """Return the role's stored password. Raises Refused if none is stored that logs in."""
    password = known_password(name, role, seal)
    if password is None:
        raise Refused(412, f"the password of role {name} is not stored, or SQL has changed it: reset it to get a new one")
    return password


def may_know(request: web.Request, branch_id: str, name: str, password: str, seal: PasswordSeal) -> bool:
    """Return whether the caller may use every branch that has this password.

    A child has its parent's if the project shares passwords, or if a release before 0.8.0 has created the child.
    """
    project_id, caller, project = request.match_info["project"], request[CALLER], project_of(request)
    if covers(caller.level_in(project_id, project), "owner"):
        return True
    branches = project.branches | {i: deleted.branch for i, deleted in project.deleted_branches.items()}
    closed = (i for i in branches if i != branch_id and (is_restricted(project, i) or not caller.sees(project, i)))
    records = {role.password for i in closed if (role := branches[i].roles.get(name)) and role.password}
    return all(seal.open(sealed, name) != password for sealed in records)


async def reveal(services: Services, request: web.Request, branch_id: str, name: str, role: Role) -> str:
    """Return a password that logs in as the role, if the caller may have it. Raises Refused, NodeError."""
    _check_password_access(request[CALLER], name, role, read_only=is_read_only(request))
    role = await with_own_password(services, request.match_info["project"], branch_id, name, role)
    password = _stored_password(name, role, services.seal)
    if not may_know(request, branch_id, name, password, services.seal):
        raise Refused(
            403,
            f"the password of role {name} also opens a branch that {request[CALLER]} may not use: "
            "reset the password on this branch, or get a personal login",
        )
    return password


class CatalogHandlers:
    """The routes below a branch that concern roles and databases."""

    def __init__(self, services: Services) -> None:
        self._services = services

    def routes(self) -> list[web.RouteDef]:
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

    async def _catalog(self, request: web.Request) -> Catalog:
        return await self._services.catalog(request.match_info["project"], request.match_info["branch"], request[STATE])

    async def _change(self, request: web.Request, change: CatalogChange) -> list[resources.Operation]:
        project_id, branch_id = request.match_info["project"], request.match_info["branch"]
        if NOT_UTF8 in change.name + (change.database.owner if change.database else ""):
            raise Refused(422, f"{change.name} or its owner has a name that is not UTF-8: change it by SQL")
        timeline = request[STATE].project(project_id).branch(branch_id).timeline
        change = replace(change, may_reach_host=change.may_reach_host or request[CALLER].is_admin)
        operation = await change_catalog(self._services, project_id, branch_id, timeline, change)
        return self._services.operations(project_id, [operation])

    # -- roles

    @route(role="viewer")
    async def list_roles(self, request: web.Request) -> RoleList:
        """List roles, also those that SQL has made."""
        roles, branch_id = (await self._catalog(request)).public_roles, request.match_info["branch"]
        return {"roles": [responses.role(branch_id, name, role) for name, role in roles.items()]}

    @route(role="viewer")
    async def get_role(self, request: web.Request) -> OneRole:
        """Get a role."""
        return {"role": responses.role(*_role(request, await self._catalog(request)))}

    @route(role="developer", body=RoleBody, status=201, errors=[409, 423])
    async def create_role(self, request: web.Request) -> RoleResult:
        """Create a role with a random password."""
        wish = (await read_body(request, RoleBody)).role
        name = check_identifier(wish.name, "role name")
        if wish.superuser and not request[CALLER].is_admin:
            raise Refused(403, "only a cluster administrator can create superusers: they could reach the compute host")
        if name in (await self._catalog(request)).roles:
            raise Refused(409, f"role {name} already exists")
        role, password = _new_role(name, self._services.seal, no_login=wish.no_login, superuser=wish.superuser)
        body = responses.role(request.match_info["branch"], name, role, password)
        return {"role": body, "operations": await self._change(request, CatalogChange("role", name, creates=True, role=role))}

    @route(role="developer", errors=[422, 423])
    async def reset_password(self, request: web.Request) -> RoleResult:
        """Replace a role's password with a random one."""
        branch_id, name, role = _role(request, await self._catalog(request))
        _check_password_access(request[CALLER], name, role, read_only=is_read_only(request))
        if role.no_login:
            raise Refused(422, f"role {name} cannot log in, so it has no password")
        role, password = with_new_password(name, role, self._services.seal)
        body = responses.role(branch_id, name, role, password)
        return {"role": body, "operations": await self._change(request, CatalogChange("role", name, role=role))}

    @route(role="developer", errors=[412])
    async def reveal_password(self, request: web.Request) -> Password:
        """Get a role's password, unless SQL has changed it."""
        catalog = await self._services.catalog_for_login(request.match_info["project"], request.match_info["branch"])
        return {"password": await reveal(self._services, request, *_role(request, catalog))}

    @route(role="developer", errors=[422, 423])
    async def delete_role(self, request: web.Request) -> RoleResult:
        """Delete a role that owns no database, and end its sessions.

        Its objects go to the owners of their databases.
        """
        catalog = await self._catalog(request)
        branch_id, name, role = _role(request, catalog)
        if owned := [database for database, found in catalog.databases.items() if found.owner == name]:
            raise Refused(422, f"role {name} owns database {owned[0]}: give it another owner first")
        # Any key may delete a superuser that the API has made, but not one that belongs to the operator's SQL.
        change = CatalogChange("delete_role", name, may_reach_host=role.superuser and bool(role.password))
        return {"role": responses.role(branch_id, name, role), "operations": await self._change(request, change)}

    # -- databases

    @route(role="viewer")
    async def list_databases(self, request: web.Request) -> DatabaseList:
        """List databases, also those that SQL has made."""
        databases, branch_id = (await self._catalog(request)).databases, request.match_info["branch"]
        return {"databases": [responses.database(branch_id, name, found) for name, found in databases.items()]}

    @route(role="viewer")
    async def get_database(self, request: web.Request) -> OneDatabase:
        """Get a database."""
        return {"database": responses.database(*_database(request, await self._catalog(request)))}

    @route(role="developer", body=DatabaseBody, status=201, errors=[409, 423])
    async def create_database(self, request: web.Request) -> DatabaseResult:
        """Create a database."""
        wish = (await read_body(request, DatabaseBody)).database
        name, catalog = check_identifier(wish.name or "", "database name"), await self._catalog(request)
        _check_free(catalog, name)
        number = max((found.id for found in catalog.databases.values() if found.id < _FIRST_OID), default=0) + 1
        database = Database(number, _check_owner(catalog, wish.owner_name or ""), time.time(), time.time())
        body = responses.database(request.match_info["branch"], name, database)
        return {
            "database": body,
            "operations": await self._change(request, CatalogChange("database", name, creates=True, database=database)),
        }

    @route(role="developer", body=DatabaseBody, errors=[409, 423])
    async def update_database(self, request: web.Request) -> DatabaseResult:
        """Rename a database, or change its owner."""
        wish, catalog = (await read_body(request, DatabaseBody)).database, await self._catalog(request)
        branch_id, old, database = _database(request, catalog)
        owner = database.owner if wish.owner_name in (None, database.owner) else _check_owner(catalog, wish.owner_name)
        database = replace(database, owner=owner, updated_at=time.time())
        change = CatalogChange("database", old, database=database)
        if wish.name not in (None, old):
            _check_free(catalog, check_identifier(wish.name, "database name"))
            change = replace(change, kind="rename_db", new_name=wish.name)
        return {
            "database": responses.database(branch_id, wish.name or old, database),
            "operations": await self._change(request, change),
        }

    @route(role="developer", errors=[422, 423])
    async def delete_database(self, request: web.Request) -> DatabaseResult:
        """Delete a database with its subscriptions, and end its sessions."""
        branch_id, name, database = _database(request, await self._catalog(request))
        body = responses.database(branch_id, name, database)
        return {"database": body, "operations": await self._change(request, CatalogChange("delete_db", name))}


def _role(request: web.Request, catalog: Catalog) -> tuple[str, str, Role]:
    branch_id, name = request.match_info["branch"], request.match_info["role"]
    if name not in catalog.public_roles:
        raise Refused(404, f"role {name} does not exist on branch {branch_id}", Cause.ROLE_NOT_FOUND)
    return branch_id, name, catalog.roles[name]


def _database(request: web.Request, catalog: Catalog) -> tuple[str, str, Database]:
    branch_id, name = request.match_info["branch"], request.match_info["database"]
    if name not in catalog.databases:
        raise Refused(404, f"database {name} does not exist on branch {branch_id}", Cause.DATABASE_NOT_FOUND)
    return branch_id, name, catalog.databases[name]


def _check_free(catalog: Catalog, database: str) -> None:
    if database in catalog.databases:
        raise Refused(409, f"database {database} already exists")


def _check_owner(catalog: Catalog, owner: str) -> str:
    if owner not in catalog.public_roles:
        raise Refused(422, f"owner_name: role {owner!r} does not exist on this branch")
    return owner
