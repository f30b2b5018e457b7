"""Renames and deletions of the specification (``delta_operations``): what a list of desired objects cannot say.

Every operation is idempotent: one whose object is gone, or was renamed already, does nothing.
"""

from psycopg import sql

from neon_services.compute.catalog import database_changes, role_changes
from neon_services.compute.sessions import Server, Session
from neon_services.compute.spec import DeltaOperation


async def _exists(session: Session, query: str, name: str) -> bool:
    return await (await session.execute(query, (name,))).fetchone() is not None  # type: ignore[arg-type]


_ROLE = "SELECT 1 FROM pg_roles WHERE rolname = %s"
_DATABASE = "SELECT 1 FROM pg_database WHERE datname = %s"


async def rename_roles(session: Session, operations: tuple[DeltaOperation, ...]) -> None:
    """Rename roles. This runs before roles are created, so that the new name is not taken for a missing role."""
    await _rename(session, [o for o in operations if o.action == "rename_role"], _ROLE, "ROLE")


async def change_databases(server: Server, session: Session, operations: tuple[DeltaOperation, ...]) -> None:
    """Delete and rename databases, in the order of the specification."""
    for operation in operations:
        if operation.action == "delete_db":
            await database_changes.delete(server, session, operation.name)
        elif operation.action == "rename_db":
            await _rename(session, [operation], _DATABASE, "DATABASE")


async def _rename(session: Session, operations: list[DeltaOperation], query: str, kind: str) -> None:
    for operation in operations:
        new_name = operation.new_name or ""
        if await _exists(session, query, operation.name) and not await _exists(session, query, new_name):
            statement = sql.SQL(f"ALTER {kind} {{}} RENAME TO {{}}")  # type: ignore[arg-type]
            await session.execute(statement.format(sql.Identifier(operation.name), sql.Identifier(new_name)))


async def delete_roles(server: Server, session: Session, operations: tuple[DeltaOperation, ...], privileged_role: str) -> None:
    """Delete roles, as the last step. Their objects first go to the owner of each database."""
    for operation in operations:
        if operation.action == "delete_role":
            await role_changes.delete(server, session, operation.name, privileged_role)
