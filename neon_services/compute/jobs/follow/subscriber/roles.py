"""What a dump of one database lacks: roles, memberships, and the database's owner, privileges and settings.

No replicated row depends on these, and an owner could not change them all. So the follower itself keeps them equal.
"""

from dataclasses import dataclass

from neon_services.compute.catalog.privileges import GRANTABLE_ROLES, LOGICAL_ROLE
from neon_services.compute.jobs.follow.follower import some
from neon_services.compute.postgres_conf import SUPERUSER
from neon_services.compute.sessions import execute
from neon_services.ground.postgres_majors import postgres_major
from neon_services.source.sessions import Session, column, rows

_ROLES = "SELECT oid::text, rolname FROM pg_roles WHERE rolname !~ '^pg_' AND rolname <> ALL(%s)"
#: Each row is one fact, as the statement that makes it true and the one that takes it back, in the order of execution.
#: Settings are inserted, because ALTER ROLE would need each list taken apart. Nor can it take an expiry away.
_FACTS = """
WITH copied AS (SELECT * FROM pg_roles WHERE rolname = ANY(%s)),
    d AS (SELECT * FROM pg_database WHERE datname = current_database())
SELECT format('ALTER ROLE %%I %%s CONNECTION LIMIT %%s; COMMENT ON ROLE %%1$I IS %%5$L; '
    'UPDATE pg_authid SET rolvaliduntil = %%4$L WHERE rolname = %%1$L', rolname,
    (SELECT string_agg(CASE WHEN has THEN word ELSE 'NO' || word END, ' ') FROM unnest(
        ARRAY[rolcanlogin, rolinherit, rolbypassrls, rolcreatedb, rolcreaterole],
        ARRAY['LOGIN', 'INHERIT', 'BYPASSRLS', 'CREATEDB', 'CREATEROLE']) AS attribute(has, word)),
    rolconnlimit, rolvaliduntil, shobj_description(oid, 'pg_authid')), '' FROM copied
UNION ALL SELECT format('GRANT %%s TO %%s %%s', roleid::regrole, member::regrole, {options}),
    string_agg(format('REVOKE %%s FROM %%s %%s CASCADE', roleid::regrole, member::regrole, {grantor}), '; ')
    FROM pg_auth_members WHERE member IN (SELECT oid FROM copied)
    AND (roleid IN (SELECT oid FROM copied) OR pg_get_userbyid(roleid) = ANY(%s)) GROUP BY roleid, member
UNION ALL SELECT format('ALTER DATABASE %%1$I OWNER TO %%2$s; ALTER DATABASE %%1$I CONNECTION LIMIT %%3$s; '
    'COMMENT ON DATABASE %%1$I IS %%4$L', datname, datdba::regrole, datconnlimit, shobj_description(oid, 'pg_database')), ''
    FROM d
UNION ALL SELECT format('GRANT %%s ON DATABASE %%I TO %%s %%s', privilege_type, datname, who,
        CASE WHEN bool_or(is_grantable) THEN 'WITH GRANT OPTION' END),
    format('REVOKE %%s ON DATABASE %%I FROM %%s CASCADE', privilege_type, datname, who)
    FROM d, aclexplode(coalesce(datacl, acldefault('d', datdba))), coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC') who
    WHERE grantee = 0 OR grantee IN (SELECT oid FROM copied) GROUP BY privilege_type, datname, who
UNION ALL SELECT format('%%s; INSERT INTO pg_db_role_setting SELECT coalesce(min(oid), 0), %%L::regrole, %%L '
    'FROM pg_database WHERE datname = %%L', reset, setrole::regrole, array_agg(setting), datname), reset
    FROM pg_db_role_setting LEFT JOIN d ON d.oid = setdatabase, unnest(setconfig) setting,
    format('ALTER ROLE %%s %%s RESET ALL', coalesce(nullif(setrole, 0)::regrole::text, 'ALL'),
        'IN DATABASE ' || quote_ident(datname)) reset
    WHERE (setdatabase = 0 OR datname IS NOT NULL) AND (setrole = 0 OR setrole IN (SELECT oid FROM copied))
    AND setting !~ '^(\\w*_libraries|default_tablespace|temp_tablespaces)='
    AND NOT (setrole = 0 AND setting ~ '^default_transaction_read_only=') GROUP BY reset, setrole, datname
"""
_BEFORE_16 = {"options": "CASE WHEN bool_or(admin_option) THEN 'WITH ADMIN OPTION' END", "grantor": "''"}
_FROM_16 = {
    "options": "'WITH ADMIN ' || bool_or(admin_option) || ', INHERIT ' || bool_or(inherit_option)"
    " || ', SET ' || bool_or(set_option)",
    "grantor": "'GRANTED BY ' || grantor::regrole",
}
_NOT_COPIED = """
SELECT format('%%s of %%I', what, rolname) FROM pg_roles r, LATERAL (
    SELECT 'SUPERUSER' WHERE rolsuper AND r.oid <> 10
    UNION SELECT 'REPLICATION' WHERE rolreplication AND NOT rolsuper AND rolname <> session_user
    UNION SELECT name FROM pg_auth_members, pg_get_userbyid(roleid) name
        WHERE member = r.oid AND name ~ '^pg_|^neon_superuser$' AND name <> ALL(%s)
    UNION SELECT 'privileges on ' || parname FROM pg_parameter_acl, aclexplode(paracl) WHERE grantee = r.oid AND NOT rolsuper
) AS lacking(what) WHERE rolname !~ '^pg_' ORDER BY 1
"""
_ROUNDS = 3  # a new owner, or a revocation that cascades, changes other facts


@dataclass(frozen=True, slots=True)
class Roles:
    """The source's roles, and the facts about them that a copy must match."""

    names: dict[str, str]  #: each role's name by its OID
    facts: dict[str, str]


async def reserved_names(here: Session, privileged_role: str) -> list[str]:
    """Return the compute's roles and the project's owners, which the source must not change."""
    query = "SELECT pg_get_userbyid(member) FROM pg_auth_members WHERE pg_get_userbyid(roleid) = %s"
    return [SUPERUSER, LOGICAL_ROLE, privileged_role, *await column(here, query, privileged_role)]


async def read_roles(source: Session, reserved: list[str]) -> Roles:
    names = dict(await rows(source, _ROLES, reserved))
    return Roles(names, await _facts(source, names))


async def _facts(session: Session, names: dict[str, str]) -> dict[str, str]:
    query = _FACTS.format_map(_FROM_16 if session.info.server_version >= 160000 else _BEFORE_16)
    return dict(await rows(session, query, list(names.values()), list(GRANTABLE_ROLES)))


async def are_equal(here: Session, theirs: Roles, known: dict[str, str]) -> bool:
    return known == theirs.names and (await _facts(here, theirs.names)).keys() == theirs.facts.keys()


async def copy_roles(here: Session, theirs: Roles, known: dict[str, str], privileged_role: str) -> list[str]:
    """Copy roles in the caller's transaction, and return the facts that still differ.

    ``known`` has the source's roles as of the last call.

    Roles get no passwords, which a managed service does not tell, and no superuser rights. The project's owners manage them.
    """
    ours = dict(await rows(here, _ROLES, await reserved_names(here, privileged_role))).values()
    taken = set(await column(here, "SELECT rolname FROM pg_roles"))
    for oid, name in theirs.names.items():
        if name not in taken and known.get(oid) in ours and known[oid] not in theirs.names.values():
            await execute(here, "ALTER ROLE {} RENAME TO {}", known[oid], name)
        elif name not in taken:
            await execute(here, "CREATE ROLE {0}; GRANT {0} TO {1} WITH ADMIN OPTION", name, privileged_role)
    dropped = {f"old {oid}": name for oid, name in known.items() if name in ours and name not in theirs.names.values()}
    for _ in range(_ROUNDS):
        facts = await _facts(here, theirs.names | dropped)
        undone = [undo for fact, undo in facts.items() if undo and fact not in theirs.facts]
        if statements := [*undone, *(fact for fact in theirs.facts if fact not in facts)]:
            await here.execute(";".join(statements).encode())
    await execute(here, "GRANT ALL ON DATABASE {} TO {}", here.info.dbname, privileged_role)
    has_timeout = postgres_major(here.info.server_version // 10000).has_transaction_timeout
    if has_timeout and any("transaction_timeout=" in fact for fact in theirs.facts):
        # It would end the copy of a large table.
        await execute(here, "ALTER ROLE CURRENT_USER IN DATABASE {} SET transaction_timeout = 0", here.info.dbname)
    return statements


async def drop_roles(here: Session, theirs: Roles, known: dict[str, str], privileged_role: str) -> None:
    """Drop the roles that the source has dropped. They own nothing here only once the schemas agree."""
    for name in {*known.values()} - {*theirs.names.values(), *await reserved_names(here, privileged_role)}:
        await execute(here, "DROP ROLE IF EXISTS {}", name)


async def not_copied(source: Session) -> list[str]:
    """Return a warning about the rights that roles lose in the copy, if any."""
    found = await column(source, _NOT_COPIED, list(GRANTABLE_ROLES))
    return [f"roles lose these rights: {some(found, 20)}"] if found else []
