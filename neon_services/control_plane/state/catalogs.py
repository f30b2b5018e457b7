"""The roles and databases of a branch, as the API shows them. Pure.

Postgres's catalogs say what exists; the branch's pageserver reads them. The log adds what they cannot say (passwords, ids,
times), and the changes that a compute applies before the next client connects.
"""

import time
from dataclasses import dataclass

from msgspec.structs import replace

from neon_services.control_plane.state.model import Branch, Database, Role
from neon_services.protocols.catalogs import StoredCatalog
from neon_services.protocols.personal_logins import is_personal

#: Every server has these, and the API does not show them.
SYSTEM_ROLES = frozenset({"cloud_admin", "neon_superuser", "neon_logical_replication"})
DEFAULT_DATABASE = "postgres"  #: every branch has it, and the API does not list it
SYSTEM_DATABASES = frozenset({DEFAULT_DATABASE, "template0", "template1"})


@dataclass(frozen=True, slots=True)
class Catalog:
    """A branch's roles and databases by name. ``roles`` includes the system's roles, which may have passwords."""

    roles: dict[str, Role]
    databases: dict[str, Database]

    @property
    def public_roles(self) -> dict[str, Role]:
        """Return the roles that the API shows."""
        return {name: role for name, role in self.roles.items() if name not in SYSTEM_ROLES and not is_personal(name)}


def catalog_of(branch: Branch, stored: StoredCatalog | None) -> Catalog:
    """Return a branch's catalog.

    Without ``stored`` it has only the API's records, the best that is known while no pageserver answers.
    """
    if stored is None:
        roles = {name: role for name, role in branch.roles.items() if role.verifier or role.no_login}
        catalog = Catalog(roles, dict(branch.databases))
    else:
        catalog = _merge(branch, stored)
    takeover = branch.takeover
    for number, change in sorted(branch.catalog_changes.items(), key=lambda item: int(item[0])):
        if takeover is not None and takeover.number < int(number):
            _replace_passwords(catalog, branch)
            takeover = None
        name = change.name
        if change.kind == "role" and (role := change.role or branch.roles.get(name)):
            known = catalog.roles.get(name)
            catalog.roles[name] = replace(role, reaches_host=role.superuser or (known is not None and known.reaches_host))
        elif change.kind == "database" and (database := change.database or branch.databases.get(name)):
            catalog.databases[name] = database
        elif change.kind == "rename_db" and name in catalog.databases and change.new_name not in catalog.databases:
            old = catalog.databases.pop(name)
            catalog.databases[change.new_name] = change.database or branch.databases.get(change.new_name, old)
        elif change.kind == "delete_role":
            catalog.roles.pop(name, None)
        elif change.kind == "delete_db":
            catalog.databases.pop(name, None)
    if takeover is not None:
        _replace_passwords(catalog, branch)
    return Catalog(catalog.roles, dict(sorted(catalog.databases.items(), key=lambda item: item[1].id)))


def _merge(branch: Branch, stored: StoredCatalog) -> Catalog:
    catalog, begun, now = Catalog({}, {}), branch.created_at, time.time()
    for role in stored.roles:
        if not role.name.startswith("pg_"):
            catalog.roles[role.name] = replace(
                branch.roles.get(role.name) or Role(begun, begun),
                verifier=role.verifier,
                no_login=not role.can_login,
                superuser=role.superuser,
                reaches_host=role.reaches_host,
                expired=role.valid_until is not None and role.valid_until < now,
            )
    for database in stored.databases:
        if database.name not in SYSTEM_DATABASES:
            known = branch.databases.get(database.name) or Database(database.oid, "", begun, begun)
            catalog.databases[database.name] = replace(known, owner=database.owner)
    return catalog


def _replace_passwords(catalog: Catalog, branch: Branch) -> None:
    if branch.takeover is not None and (verifiers := branch.takeover.verifiers) is not None:
        for name, role in catalog.roles.items():
            catalog.roles[name] = replace(role, verifier=verifiers.get(name, role.verifier and branch.takeover.other_verifiers))
