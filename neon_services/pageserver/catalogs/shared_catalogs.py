"""Roles and databases of a timeline at any LSN, from pg_authid, pg_auth_members and pg_database.

The control plane lists them from here, so a list is what Postgres has committed, and needs no compute.
"""

import re
import struct
from typing import Any

from neon_services.ground.errors import CorruptionError
from neon_services.ground.lsn import Lsn
from neon_services.ground.pgtime import POSTGRES_EPOCH_US
from neon_services.ground.postgres_majors import postgres_major
from neon_services.pageserver import keys
from neon_services.pageserver.catalogs.catalog_pages import parse_relation_map
from neon_services.pageserver.catalogs.heap_rows import Row, committed_rows
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.protocols.catalogs import HOST_ROLES, StoredCatalog, StoredDatabase, StoredRole
from neon_services.protocols.follow import PLAIN_ROLE

_AUTHID, _AUTH_MEMBERS, _DATABASE = 1260, 1261, 1262
_ROLE = struct.Struct("<I64s?3x?7x")  # oid, rolname, rolsuper, rolcanlogin; rolpassword follows
_HAS_PASSWORD, _HAS_VALID_UNTIL = 1 << 10, 1 << 11
_DATABASE_ROW = struct.Struct("<I64sI")  # oid, datname, datdba
_TOAST_POINTER_SIZE = 18


async def read_shared_catalogs(timeline: Timeline, lsn: Lsn) -> StoredCatalog:
    """Return the roles and databases at an LSN. Raises CorruptionError, and GarbageCollected below the retained history."""
    with timeline.retention_at(lsn).reading(lsn):
        files = parse_relation_map(await timeline.get(*keys.relation_map(keys.GLOBAL_TABLESPACE, 0), lsn))
        role_rows, member_rows, database_rows = [
            await committed_rows(timeline, keys.RelTag(keys.GLOBAL_TABLESPACE, 0, files.get(oid, oid), keys.MAIN_FORK), lsn)
            for oid in (_AUTHID, _AUTH_MEMBERS, _DATABASE)
        ]
    membership = struct.Struct("<4xII" if postgres_major(timeline.pg_version).membership_has_oid else "<II")
    try:
        roles: list[tuple[Any, ...]] = sorted((*_ROLE.unpack_from(row.data), row) for row in role_rows)
        names = {oid: decode_name(name) for oid, name, *_ in roles}
        privileged = {oid for oid, _, superuser, *_ in roles if superuser or names[oid] in HOST_ROLES}
        reaching = _with_members(privileged, [membership.unpack_from(row.data) for row in member_rows])
        stored_roles = []
        for oid, _, superuser, can_login, row in roles:
            verifier, valid_until = _password(row)
            stored_roles.append(StoredRole(names[oid], verifier, can_login, superuser, oid in reaching, valid_until))
        databases = sorted(_DATABASE_ROW.unpack_from(row.data) for row in database_rows)
    except (struct.error, IndexError) as error:
        raise CorruptionError(f"timeline {timeline}: a shared catalog has a malformed row: check it with pg_amcheck") from error
    return StoredCatalog(
        stored_roles, [StoredDatabase(oid, decode_name(name), names.get(dba, "")) for oid, name, dba in databases]
    )


async def stand_in_superuser(timeline: Timeline, lsn: Lsn) -> str | None:
    """Return the oldest superuser that can log in if the data, from an outside Postgres, lack cloud_admin.

    Otherwise return None.
    """
    names = [role.name for role in (await read_shared_catalogs(timeline, lsn)).roles if role.superuser and role.can_login]
    return None if "cloud_admin" in names else next((name for name in names if re.fullmatch(PLAIN_ROLE, name)), None)


def decode_name(padded: bytes) -> str:
    return padded.partition(b"\0")[0].decode(errors="replace")


def _with_members(roles: set[int], memberships: list[tuple[int, ...]]) -> set[int]:
    """Return the given roles and all their direct and indirect members."""
    members: dict[int, list[int]] = {}
    for role, member in memberships:
        members.setdefault(role, []).append(member)
    found, waiting = set(roles), list(roles)
    while waiting:
        new = members.pop(waiting.pop(), [])
        found.update(new)
        waiting += new
    return found


def _password(row: Row) -> tuple[str, float | None]:
    """The verifier and its expiry. No verifier is large enough to be compressed or moved out of line."""
    data, at, verifier = row.data, _ROLE.size, b""
    if row.present & _HAS_PASSWORD:
        if data[at] == 1:
            at += _TOAST_POINTER_SIZE
        elif data[at] & 1:
            verifier, at = data[at + 1 : at + (data[at] >> 1)], at + (data[at] >> 1)
        else:
            (header,) = struct.unpack_from("<I", data, at)
            verifier, at = b"" if header & 2 else data[at + 4 : at + (header >> 2)], at + (header >> 2)
    if not row.present & _HAS_VALID_UNTIL:
        return verifier.decode(errors="replace"), None
    (until_us,) = struct.unpack_from("<q", data, (at + 7) // 8 * 8)
    return verifier.decode(errors="replace"), (until_us + POSTGRES_EPOCH_US) / 1e6
