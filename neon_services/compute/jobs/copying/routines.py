"""Which routines the superuser must create in a copy, and which of those the temporary role may call."""

from collections import defaultdict

from neon_services.compute.sessions import Session, column

# Parsing a constant runs users' code only through the check of a domain, which any of these kinds of type may contain.
_OF_SUPERUSER = r"""
SELECT p.oid FROM pg_proc p JOIN pg_language l ON l.oid = prolang LEFT JOIN pg_aggregate ON aggfnoid = p.oid
WHERE p.oid >= 16384
    AND CASE WHEN prokind = 'a' THEN 'internal'::regtype IN (aggtranstype, aggmtranstype) OR EXISTS (
            SELECT FROM pg_depend JOIN pg_proc part ON (part.tableoid, part.oid) = (refclassid, refobjid)
            WHERE (classid, objid) = (p.tableoid, p.oid) AND part.proacl IS NOT NULL)
        ELSE NOT lanpltrusted OR proleakproof OR prosupport <> 0 OR EXISTS (
            SELECT FROM unnest(proconfig) c
            WHERE split_part(c, '=', 1) NOT IN (SELECT name FROM pg_settings WHERE context = 'user')) END
    AND NOT EXISTS (
        SELECT FROM (
            SELECT found[1]::oid FROM regexp_matches(concat(proargdefaults, prosqlbody), ':consttype (\d+)', 'g') found
            UNION SELECT aggtranstype WHERE agginitval IS NOT NULL
            UNION SELECT aggmtranstype WHERE aggminitval IS NOT NULL) constant (type)
        JOIN pg_type t ON t.oid = type JOIN pg_type part ON part.oid IN (t.oid, t.typelem)
        WHERE part.oid >= 16384 AND part.typtype NOT IN ('b', 'e'))
"""
#: A condition on ``pg_proc p``: the routine is closed to PUBLIC, but gives the temporary role no power. Only a trigger can call
#: it, or it changes nothing, and a role that is no superuser may call it.
IS_HARMLESS = """p.oid >= 16384 AND proacl IS NOT NULL AND (prorettype = 'trigger'::regtype OR provolatile <> 'v'
    AND NOT prosecdef AND EXISTS (SELECT FROM aclexplode(proacl) JOIN pg_roles r ON r.oid = grantee WHERE NOT rolsuper))"""
_HARMLESS = f"""
SELECT coalesce(refobjid, p.oid), p.oid::regprocedure::text FROM pg_proc p
LEFT JOIN pg_depend ON (classid, objid, deptype) = (p.tableoid, p.oid, 'e') WHERE {IS_HARMLESS}
"""


async def read_superuser_routines(admin: Session) -> set[int]:
    """Return the OIDs of the routines that only a superuser can create. Parsing their definitions runs no user code."""
    return set(await column(admin, _OF_SUPERUSER))


async def read_harmless_routines(admin: Session) -> dict[int, list[str]]:
    """Return the signatures of harmless routines, by their own OID or that of their extension.

    Checks, indexes and triggers may use them.
    """
    found = defaultdict(list)
    for oid, signature in await (await admin.execute(_HARMLESS.encode())).fetchall():
        found[oid].append(signature)
    return dict(found)
