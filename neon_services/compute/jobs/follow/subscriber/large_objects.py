"""Makes the large objects here equal to the source's. Postgres does not replicate them."""

from psycopg import sql

from neon_services.compute.jobs.follow.subscriber.subscription import Subscription
from neon_services.compute.sessions import execute
from neon_services.source.sessions import Session, column, rows

_BATCH, _PIECE_BYTES = 200, 4 << 20
_OIDS = "SELECT oid::int8 FROM pg_largeobject_metadata WHERE oid > %s::oid ORDER BY oid LIMIT %s"
_SIZE = "lo_lseek64(lo_open(oid, 262144), 0, 2)"
#: The statements that give an object its owner, privileges and comment.
_PROPERTIES = """
format('ALTER LARGE OBJECT %%1$s OWNER TO %%2$s; COMMENT ON LARGE OBJECT %%1$s IS %%3$L;',
    oid, lomowner::regrole, obj_description(oid, 'pg_largeobject')) || CASE WHEN lomacl IS NULL THEN '' ELSE
    format('REVOKE ALL ON LARGE OBJECT %%s FROM %%s;', oid, lomowner::regrole) || coalesce((
        SELECT string_agg(DISTINCT format('GRANT %%s ON LARGE OBJECT %%s TO %%s %%s;', privilege_type, oid,
            coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'), CASE WHEN is_grantable THEN 'WITH GRANT OPTION' END)
            COLLATE "C", '') FROM aclexplode(nullif(lomacl, '{}'))), '') END
"""
_DIGEST = f"""(SELECT sha256(string_agg(sha256(lo_get(oid, at, {_PIECE_BYTES})), '' ORDER BY at))
    FROM generate_series(0, {_SIZE}, {_PIECE_BYTES}) at)"""


async def _read(session: Session, after: int, last: int) -> dict[int, list[object]]:
    query = f"""SELECT oid::int8, {_PROPERTIES}, {_DIGEST}
        FROM pg_largeobject_metadata WHERE oid > %s::oid AND oid <= %s::oid"""
    return {oid: rest for oid, *rest in await rows(session, query, after, last)}


async def copy_large_objects(source: Session, subscription: Subscription) -> None:
    """Copy the large objects that differ from the source's. Raises psycopg.Error."""
    here, after, end = subscription.session, 0, 2**32 - 1
    while after < end:
        async with source.transaction(force_rollback=True):  # which closes the objects, also within a longer one
            await source.execute("SET TRANSACTION READ ONLY, ISOLATION LEVEL REPEATABLE READ")
            oids = await column(source, _OIDS, after, _BATCH)
            # A batch must be small on both sides, because each object takes a lock here.
            ends = (found[-1] for found in (oids, await column(here, _OIDS, after, _BATCH)) if len(found) == _BATCH)
            last = min(ends, default=end)
            theirs, ours = [await _read(side, after, last) for side in (source, here)]
            if different := [oid for oid in theirs | ours if theirs.get(oid) != ours.get(oid)]:
                async with subscription.changing():
                    await column(here, "SELECT lo_unlink(unnest(%s::oid[]))", [oid for oid in different if oid in ours])
                    for oid in filter(theirs.__contains__, different):
                        await _copy(source, here, oid)
                        await execute(here, "{}", sql.SQL(str(theirs[oid][0])))
        after = last


async def _copy(source: Session, here: Session, oid: int) -> None:
    await column(here, "SELECT lo_create(%s::oid)", oid)
    offset = 0
    while piece := (await column(source, "SELECT lo_get(%s::oid, %s, %s)", oid, offset, _PIECE_BYTES))[0]:
        await column(here, "SELECT lo_put(%s::oid, %s::int8, %s)", oid, offset, piece)
        offset += len(piece)
