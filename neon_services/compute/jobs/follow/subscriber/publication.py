"""The source's side of logical replication: what it must allow, what is published, and how far it has written."""

import asyncio
import re
from collections.abc import Iterable
from typing import Literal

import psycopg
from psycopg import sql

from neon_services.compute.jobs.follow.follower import APPLICATION_NAME, some
from neon_services.compute.jobs.follow.subscriber import roles
from neon_services.compute.jobs.follow.subscriber.scope import excluded_names, read_scope
from neon_services.ground.errors import NeonError
from neon_services.ground.lsn import parse_lsn
from neon_services.protocols.follow import TEXT_MAX, Exclusions, Survey
from neon_services.source.consent import unnamed
from neon_services.source.jobs import JOBS_OF_OTHER_SERVERS
from neon_services.source.sessions import Session, column, rows

#: The user's relations, without those of extensions and those that ``Scope.apply`` has excluded.
_RELATIONS = """
(SELECT c.*, c.oid::regclass::text AS name FROM pg_class c WHERE c.oid >= 16384 AND relpersistence <> 't' AND relkind <> 't'
    AND relnamespace NOT IN ('pg_toast'::regnamespace, 'information_schema'::regnamespace)
    AND c.oid <> ALL(coalesce(current_setting('follow.excluded', true), '{}')::oid[])
    AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')) AS c
"""
TABLES = f"SELECT name, c.oid FROM {_RELATIONS} WHERE relkind = 'r' AND relpersistence = 'p'"
_IS_EXCLUDED = "{} = ANY(coalesce(current_setting('follow.excluded', true), '{{}}')::oid[])"
#: What ``unreplicated.py`` copies, and sequences. An extension's relation has its name and version, and perhaps the
#: condition for the user's rows.
UNREPLICATED = f"""
SELECT c.*, c.oid::regclass::text AS name, extname || ' ' || extversion AS extension,
    extcondition[array_position(extconfig, c.oid)] AS condition
FROM pg_class c LEFT JOIN pg_depend ON (classid, objid, deptype) = (c.tableoid, c.oid, 'e')
LEFT JOIN pg_extension e ON e.oid = refobjid
WHERE c.oid >= 16384 AND relpersistence <> 't' AND NOT {_IS_EXCLUDED.format("c.oid")}
    AND relnamespace <> 'information_schema'::regnamespace
    AND (relkind IN ('m', 'S') OR (relkind = 'r' AND (relpersistence = 'u' OR e.oid IS NOT NULL)))
"""
HAS_LARGE_OBJECTS = "NOT " + _IS_EXCLUDED.format("'pg_largeobject'::regclass")  #: whether they are to be copied
_PUBLISHED = "c.oid IN (SELECT prrelid FROM pg_publication_rel JOIN pg_publication p ON p.oid = prpubid WHERE pubname = %s)"
_IDENTITY = """FROM pg_index WHERE indrelid = c.oid AND indisvalid AND indimmediate
    AND CASE relreplident WHEN 'd' THEN indisprimary WHEN 'i' THEN indisreplident END"""
#: What prevents following. A table without a replica identity would refuse writes at the source once it is published.
_REFUSALS = {
    "are hypertables or their chunks, which logical replication cannot copy: follow physically, or exclude them": (
        f"""{TABLES} AND (relname ~ '^_hyper_[0-9]+_[0-9]+_chunk$'
        OR EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tgname = 'ts_insert_blocker'))"""
    ),
    "have no replica identity, so their updates would fail at the source: give each a primary key that is not deferrable, "
    "or REPLICA IDENTITY FULL": f"{TABLES} AND relreplident <> 'f' AND NOT EXISTS (SELECT {_IDENTITY})",
    "have a generated column in their replica identity, so their updates would fail at the source: choose another identity": (
        f"""{TABLES} AND current_setting('server_version_num')::int >= 180000 AND EXISTS (SELECT FROM pg_attribute
        WHERE attrelid = c.oid AND attgenerated <> '' AND NOT attisdropped
            AND (relreplident = 'f' OR EXISTS (SELECT {_IDENTITY} AND attnum = ANY(indkey))))"""
    ),
    "belong to others, and only an owner may publish a table: grant their owners to the role, or use --exclude-schema": (
        f"{TABLES} AND NOT pg_has_role(relowner, 'USAGE')"
    ),
    "cannot be read in full: grant the role SELECT and USAGE of their schemas, and BYPASSRLS, or use --exclude-table": (
        f"""SELECT name FROM (SELECT name, oid, relnamespace FROM {_RELATIONS} WHERE relkind IN ('r', 'p')
            UNION SELECT name, oid, relnamespace FROM ({UNREPLICATED}) c) c WHERE NOT (has_table_privilege(oid, 'SELECT')
        AND has_schema_privilege(relnamespace, 'USAGE') AND NOT row_security_active(oid))"""
    ),
    "own large objects that cannot be read: grant them to the role, or use --exclude-table pg_catalog.pg_largeobject": (
        f"""SELECT DISTINCT lomowner::regrole::text FROM pg_largeobject_metadata WHERE {HAS_LARGE_OBJECTS}
        AND current_setting('is_superuser') = 'off' AND current_setting('lo_compat_privileges') = 'off'
        AND NOT EXISTS (SELECT FROM aclexplode(nullif(coalesce(lomacl, acldefault('L', lomowner)), '{{}}'))
            WHERE privilege_type = 'SELECT' AND CASE grantee WHEN 0 THEN true ELSE pg_has_role(grantee, 'USAGE') END)"""
    ),
}
#: Without a key, the subscriber changes the first row that compares equal, which may be another: 1.0 for 1.00, or a citext's
#: other case. A cutover compares such tables again during its pause.
RECHECKED = f"""
SELECT name FROM ({TABLES} AND relreplident = 'f') t
    WHERE NOT EXISTS (SELECT FROM pg_index WHERE indrelid = t.oid AND indisprimary AND indimmediate)
    AND EXISTS (SELECT FROM pg_attribute LEFT JOIN pg_collation l ON l.oid = attcollation
        WHERE attrelid = t.oid AND attnum > 0 AND NOT attisdropped AND NOT (collisdeterministic IS NOT FALSE AND (
            atttypid = ANY('{{bool,int2,int4,int8,uuid,date,time,timestamp,timestamptz,bytea,text,varchar}}'::regtype[])
            OR atttypid = ANY('{{numeric,bpchar}}'::regtype[]) AND atttypmod > 0)))
"""
_IS_NARROWED = """
SELECT 1 FROM pg_publication p WHERE pubname = %s AND (NOT (pubinsert AND pubupdate AND pubdelete AND pubtruncate) OR EXISTS (
    SELECT FROM pg_publication_rel r WHERE prpubid = p.oid AND jsonb_strip_nulls(to_jsonb(r)) ?| '{prqual,prattrs}'))
"""
_HIDDEN_MAPPINGS = "SELECT srvname || ' for ' || usename FROM pg_user_mappings WHERE umoptions IS NULL"
_WARNINGS = {
    "a cutover reads these tables on both sides while writes are paused, unless they get a primary key": (
        f"{RECHECKED} AND pg_table_size(oid) > 1 << 20"
    ),
    "these partitions are left out with their parents": """
        SELECT c.oid::regclass::text FROM pg_class c JOIN pg_inherits ON inhrelid = c.oid JOIN pg_class p ON p.oid = inhparent
        WHERE p.relkind = 'p' AND c.relnamespace <> p.relnamespace
            AND p.oid = ANY(current_setting('follow.excluded')::oid[])""",
    "invalid indexes are not copied": (
        f"SELECT name FROM {_RELATIONS} JOIN pg_index ON indexrelid = c.oid WHERE relkind = 'i' AND NOT indisvalid"
    ),
    "foreign keys whose triggers are disabled are enforced here": (
        f"SELECT DISTINCT name FROM {_RELATIONS} JOIN pg_trigger ON tgrelid = c.oid WHERE tgisinternal AND tgenabled = 'D'"
    ),
    "user mappings lose their options": _HIDDEN_MAPPINGS,
    "publications are not copied": "SELECT pubname FROM pg_publication WHERE pubname <> current_setting('follow.publication')",
    "tablespaces are not copied, but their contents are": "SELECT spcname FROM pg_tablespace WHERE oid >= 16384",
    "settings that load libraries are not copied": (
        "SELECT DISTINCT setting FROM pg_db_role_setting, unnest(setconfig) setting WHERE setting ~ '^[a-z_]*_libraries='"
    ),
    "security labels are not copied": "SELECT DISTINCT provider FROM pg_seclabel",
    "subscriptions are not copied": (
        "SELECT subname FROM pg_subscription JOIN pg_database d ON d.oid = subdbid WHERE datname = current_database()"
    ),
}
_COPIES_JOBS = """
SELECT true FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace JOIN pg_extension ON extname = 'pg_cron'
WHERE (nspname, relname) = ('cron', 'job') AND has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')
"""
#: The jobs that a cutover activates. Those of other databases stay with their data.
ACTIVE_JOBS = "FROM cron.job WHERE active AND database = current_database()"
# Unlike current_setting, pg_settings omits a setting that the role may not read, or that this pg_cron does not know.
_RUNNING_JOBS = f"""
SELECT coalesce(jobname::text, jobid::text) {ACTIVE_JOBS}
    AND NOT EXISTS (SELECT FROM pg_settings WHERE name = 'cron.launch_active_jobs' AND setting = 'off')
"""
_NAMES_MAX = 100
#: Each gives objects, with a query that fails where a worker of the subscription would. Those have an empty search_path.
_PROBES = {
    "has no key and a column that cannot be compared, so its updates cannot be applied: give it a primary key": f"""
        SELECT name, 'EXPLAIN SELECT DISTINCT 1, * FROM ONLY ' || name FROM ({TABLES} AND relreplident = 'f') t
        WHERE NOT EXISTS (SELECT FROM pg_index WHERE indrelid = t.oid AND indisprimary AND indimmediate)""",
    "calls a function that depends on the search_path: give that function its own, by ALTER FUNCTION ... SET search_path": f"""
        SELECT pg_describe_object(class, id, 0), format('SELECT %s FROM ONLY %s LIMIT 1', pg_get_expr(tree, t.oid), name)
        FROM ({TABLES}) t JOIN (SELECT tableoid, oid, conrelid, conbin FROM pg_constraint
            UNION ALL SELECT 'pg_class'::regclass, indexrelid, indrelid, indexprs FROM pg_index
            UNION ALL SELECT 'pg_class'::regclass, indexrelid, indrelid, indpred FROM pg_index
            UNION ALL SELECT d.tableoid, oid, adrelid, adbin FROM pg_attrdef d
                JOIN pg_attribute ON (attrelid, attnum) = (adrelid, adnum) WHERE attgenerated <> ''
        ) AS expression(class, id, relation, tree) ON relation = t.oid
        WHERE tree IS NOT NULL
            AND EXISTS (SELECT FROM pg_depend WHERE (classid, objid) = (class, id) AND refclassid = 'pg_proc'::regclass)
        UNION ALL SELECT pg_describe_object(k.tableoid, k.oid, 0),
            format('SELECT %s FROM (SELECT %I FROM ONLY %s LIMIT 1) t (value)', pg_get_expr(conbin, 0), attname, name)
        FROM ({TABLES}) t JOIN pg_attribute ON attrelid = t.oid AND NOT attisdropped JOIN pg_constraint k ON contypid = atttypid
        WHERE EXISTS (SELECT FROM pg_depend WHERE (classid, objid, refclassid) = (k.tableoid, k.oid, 'pg_proc'::regclass))""",
}
#: How to enable each as it is, and how to enable it as usual.
_REPLICA_TRIGGERS = f"""
SELECT concat(head, CASE mode WHEN 'A' THEN ' ALWAYS' ELSE ' REPLICA' END, tail), head || tail FROM (
    SELECT 'ALTER TABLE ONLY ' || name || ' ENABLE', tgenabled, ' TRIGGER ' || quote_ident(tgname)
        FROM {_RELATIONS} JOIN pg_trigger ON tgrelid = c.oid WHERE NOT tgisinternal
    UNION ALL SELECT format('ALTER EVENT TRIGGER %I ENABLE', evtname), evtenabled, '' FROM pg_event_trigger
) AS found(head, mode, tail) WHERE mode IN ('A', 'R')
"""
_POSITION = """
SELECT pg_current_wal_flush_lsn()::text, pg_current_wal_insert_lsn()::text, restart_lsn::text FROM pg_replication_slots
WHERE slot_name = %s AND wal_status <> 'lost'
"""
_MAY_EMIT = "SELECT bool_and(has_function_privilege(oid, 'EXECUTE')) FROM pg_proc WHERE proname = 'pg_logical_emit_message'"
#: Sessions on both sides get these settings, because their answers are compared as text.
SPELLING = "SET quote_all_identifiers = off; SET standard_conforming_strings = on; SET datestyle = ISO; SET timezone = UTC"
_SEQUENCES, _SEQUENCES_AT_ONCE = f"SELECT name FROM ({UNREPLICATED}) c WHERE relkind = 'S'", 200
#: A commit is streamed before other sessions see it, and it can stay so for as long as a synchronous standby is slow.
_MAY_HIDE_DDL = """
SELECT 1 FROM pg_locks held JOIN pg_locks own USING (virtualtransaction)
WHERE current_setting('synchronous_standby_names') <> '' AND own.locktype = 'transactionid' AND held.granted
    AND held.locktype IN ('relation', 'object') AND held.mode IN ('ShareLock', 'ShareRowExclusiveLock', 'AccessExclusiveLock')
    AND held.database = (SELECT oid FROM pg_database WHERE datname = current_database())
    AND NOT EXISTS (SELECT FROM pg_stat_activity WHERE pid = held.pid AND state IS NOT NULL
        AND wait_event IS DISTINCT FROM 'SyncRep')
"""
_BLOCKERS = """
SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = session_user AND application_name = %s
    AND backend_type = 'walsender' AND pid IN (
        SELECT unnest(pg_blocking_pids(pid)) FROM pg_locks WHERE locktype = 'relation' AND NOT granted)
"""
_SLOTS = "FROM pg_replication_slots WHERE slot_name ~ %s"


async def check_publisher(session: Session, exclusions: Exclusions) -> list[str]:
    """Check the source and return the warnings. Raises NeonError for whatever would fail later, here or at the source."""
    # A server that has the second setting turns logical decoding on for the first slot.
    ((level, on_demand),) = await rows(
        session, "SELECT current_setting('wal_level'), current_setting('effective_wal_level', true)"
    )
    if level == "minimal" or (level != "logical" and not on_demand):
        raise NeonError("logical replication needs wal_level = logical at the source: set it there, and restart it")
    if await column(session, "SELECT 1 WHERE NOT has_database_privilege(current_database(), 'CREATE')"):
        raise NeonError("the role may not create a publication: grant it CREATE on the database")
    scope = await read_scope(session, exclusions)
    await scope.apply(session)
    refusal = scope.refusal() or await would_be_synchronous(session) or await unpublishable(session)
    if refusal := refusal or await _cannot_be_applied(session):
        raise NeonError(refusal)
    return await left_out(session, exclusions)


async def _cannot_be_applied(session: Session) -> str:
    for text, queries in _PROBES.items():
        for name, query in await rows(session, queries):
            try:
                async with session.transaction(force_rollback=True):
                    await session.execute(f"SET TRANSACTION READ ONLY; {query}".encode())
            except (psycopg.errors.UndefinedFunction, psycopg.errors.UndefinedTable, psycopg.errors.UndefinedObject) as error:
                return f"{name} {text} ({error.diag.message_primary})"
            except (psycopg.DataError, psycopg.IntegrityError, psycopg.InternalError, psycopg.ProgrammingError) as error:
                return f"{name} fails a read-only check: correct the cause, or exclude the table ({error.diag.message_primary})"
    return ""


async def would_be_synchronous(session: Session) -> str:
    (names,) = await column(session, "SHOW synchronous_standby_names")
    if not {"*", APPLICATION_NAME} & set(re.findall(r"[\w*]+", names.lower())):
        return ""
    return "synchronous_standby_names would make the source's commits wait for this cluster: name its own standbys there"


async def is_narrowed(session: Session, publication: str) -> bool:
    return bool(await column(session, _IS_NARROWED, publication))


async def may_hide_ddl(session: Session) -> bool:
    """Return whether a transaction whose rows have arrived may have DDL that this session does not see yet."""
    for _ in range(10):
        if not await column(session, _MAY_HIDE_DDL):
            return False
        await asyncio.sleep(0.05)
    return True


async def end_blocking_copies(session: Session) -> None:
    """End the table copies that block a migration, which makes all queries of that table wait.

    Postgres repeats the copy.
    """
    await column(session, _BLOCKERS, APPLICATION_NAME)


async def remove(session: Session, slot: str, subscriber_id: int) -> None:
    """Drop the publication and the slot, also while a worker that is ending still uses it."""
    if session.info.parameter_status("in_hot_standby") != "on":
        await session.execute(sql.SQL("DROP PUBLICATION IF EXISTS {}").format(sql.Identifier(slot)))
    # An interrupted copy of a table leaves a slot that is named after the subscriber's system identifier.
    names = f"^({slot}|pg_[0-9]+_sync_[0-9]+_{subscriber_id})$"
    await column(session, f"SELECT pg_terminate_backend(active_pid, 2000) {_SLOTS}", names)
    await column(session, f"SELECT pg_drop_replication_slot(slot_name) {_SLOTS}", names)


async def unpublishable(session: Session) -> str:
    for text, query in _REFUSALS.items():
        if names := sorted(await column(session, query)):
            return f"{some(names)} {text}"
    return ""


async def left_out(session: Session, exclusions: Exclusions, publication: str = "") -> list[str]:
    await column(session, "SELECT set_config('follow.publication', %s, false)", publication)
    scope = await read_scope(session, exclusions)
    await scope.apply(session)
    found = {text: sorted(await column(session, query)) for text, query in _WARNINGS.items()}
    warnings = [*await excluded_names(session, exclusions), *scope.warnings(), *await roles.not_copied(session)]
    return [text[:TEXT_MAX] for text in (*warnings, *(f"{text}: {some(names)}" for text, names in found.items() if names))]


async def survey(session: Session, exclusions: Exclusions) -> Survey:
    """Return the jobs and user mappings that a cutover needs the operator's decision on."""

    async def names(query: str) -> list[str]:
        return [" ".join(name.split())[:200] for name in sorted(await column(session, query))[:_NAMES_MAX]]

    mappings = await names(_HIDDEN_MAPPINGS)
    if not (unnamed(["pg_cron"], exclusions.extensions) and await column(session, _COPIES_JOBS)):
        return Survey(mappings=mappings)
    return Survey(jobs=await names(_RUNNING_JOBS), jobs_elsewhere=await names(JOBS_OF_OTHER_SERVERS), mappings=mappings)


async def unpublish_endangered(session: Session, publication: str) -> None:
    """Remove from the publication the tables whose updates fail at the source while they are published."""
    found = [await column(session, f"{query} AND {_PUBLISHED}", publication) for query in list(_REFUSALS.values())[:2]]
    await alter(session, publication, "DROP", sorted(set().union(*found)))


async def position(session: Session, slot: str, *, flushes: bool) -> tuple[int, int] | None:
    """Return an LSN that the stream will reach and the bytes that the slot retains, or None without the slot.

    With ``flushes`` it is behind every commit so far. One with synchronous_commit = off is not sent until it is flushed.
    """
    if not (found := await rows(session, _POSITION, slot)):
        return None
    flushed, inserted, restart = map(parse_lsn, found[0])
    if flushes and inserted > flushed:
        # A commit without WAL of its own is left to the WAL writer, which takes longer.
        (may_emit,) = await column(session, _MAY_EMIT)
        write = f"pg_logical_emit_message(true, '{APPLICATION_NAME}', '')" if may_emit else "pg_current_xact_id()"
        await session.execute(f"SET synchronous_commit = local; SELECT {write}".encode())
    return inserted if flushes else flushed, max(0, flushed - restart)


async def replica_triggers(session: Session) -> dict[str, str]:
    return dict(await rows(session, _REPLICA_TRIGGERS))


async def alter(session: Session, publication: str, action: Literal["ADD", "DROP"], tables: Iterable[str]) -> None:
    for table in tables:  # one at a time, so that no lock is held while another is waited for
        parts = sql.Identifier(publication), sql.SQL(action), sql.SQL(table)
        await session.execute(sql.SQL("ALTER PUBLICATION {} {} TABLE ONLY {}").format(*parts))


async def read_sequences(session: Session) -> dict[str, tuple[int, bool]]:
    """Return the arguments of setval(), by sequence."""
    names, found = await column(session, _SEQUENCES), dict[str, tuple[int, bool]]()
    for first in range(0, len(names), _SEQUENCES_AT_ONCE):
        numbered = enumerate(names[first : first + _SEQUENCES_AT_ONCE], first)
        query = " UNION ALL ".join(f"SELECT {number}, last_value, is_called FROM {name}" for number, name in numbered)
        found |= {names[number]: (value, is_called) for number, value, is_called in await rows(session, query)}
    return found
