"""What a client can see of one server, in a form that is equal on both sides: no OIDs, no xids, no physical order."""

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.oracles.differential.difference import Difference
from tests.oracles.differential.server import Server
from tests.oracles.differential.sessions import DEADLINE_S, ROLE, Sessions
from tests.oracles.suites.servers import Server as Programs

_DIFFERENCES = Path(__file__).resolve().parents[3] / "docs/use/differences.md"
#: Computes keep bookkeeping tables in ``postgres``, and a new project has ``neondb``.
_SCRIPT_DATABASE = "datname not in ('postgres', 'template0', 'template1', 'neondb')"
_SCRIPT_ROLE = f"rolname !~ '^(pg_|neon|cloud_admin$|{ROLE}$)'"
_SHARED = {
    "databases": f"""select datname, datdba::regrole::text, datconnlimit, datallowconn, datistemplate, datacl::text,
                            shobj_description(oid, 'pg_database') from pg_database where {_SCRIPT_DATABASE}""",
    "roles": f"""select rolname, rolsuper, rolinherit, rolcreaterole, rolcreatedb, rolcanlogin, rolconnlimit,
                        array(select roleid::regrole::text from pg_auth_members where member = r.oid order by 1)
                 from pg_roles r where {_SCRIPT_ROLE}""",
    "role and database settings": f"""
        select datname, rolname, setconfig from pg_db_role_setting
        left join pg_database d on d.oid = setdatabase left join pg_roles r on r.oid = setrole
        where {_SCRIPT_DATABASE} or {_SCRIPT_ROLE}""",
    "prepared transactions": """
        select gid, database, owner,
               (select count(*) from pg_locks held join pg_locks own using (virtualtransaction)
                where own.transactionid = p.transaction and own.pid is null and held.pid is null
                      and held.mode = 'AccessExclusiveLock' and held.locktype = 'relation')
        from pg_prepared_xacts p""",
    "subscriptions": "select subname, subenabled, subslotname is not null as has_slot, subpublications from pg_subscription",
    "replication origins": """
        select coalesce(subname, roname), coalesce(remote_lsn, '0/0') as lsn from pg_replication_origin
        left join pg_replication_origin_status on local_id = roident left join pg_subscription s on roname = 'pg_' || s.oid""",
    "ALTER SYSTEM": r"""
        select line from regexp_split_to_table(pg_read_file('postgresql.auto.conf', 0, 1000000, true), '\n') line
        where line ~ '^\w'""",
}
_SHARED_SQL = "select " + ", ".join(f"array(select found::text from ({sql}) found order by 1)" for sql in _SHARED.values())
#: A lock on an index blocks the planning of every query of its table.
_RELATIONS = """
select relname, relkind, relpersistence, oid, relfilenode,
       oid in (select coalesce(indrelid, relation) from pg_locks left join pg_index on indexrelid = relation
               where mode = 'AccessExclusiveLock' and locktype = 'relation'
                     and database = (select oid from pg_database where datname = current_database()))
from pg_class where relnamespace = 'public'::regnamespace
"""
_ROWS = "select '{0}', count(*), md5(coalesce(string_agg(md5(r::text), '' order by md5(r::text)), '')) from {0} r"


@dataclass(frozen=True, slots=True)
class Database:
    """One database. ``sequences`` has the next value of each; ``locked`` says that an open transaction hides a relation."""

    relations: dict[str, Any]
    sequences: dict[str, int]
    oids: list[int]
    locked: bool


def read_shared(server: Server) -> dict[str, list[str]]:
    """What belongs to no database, by the name of the comparison."""
    return dict(zip(_SHARED, server.sessions.query(_SHARED_SQL)[0], strict=True))


def database_names(server: Server) -> list[str]:
    """The databases that the script has made."""
    return [name for (name,) in server.sessions.query(f"select datname from pg_database where {_SCRIPT_DATABASE} order by 1")]


def read_database(server: Server, name: str, *, rows: bool) -> Database:
    """The relations of a database; with ``rows`` also the count and a digest of the rows of each table."""
    relations: dict[str, Any] = {}
    reads, oids, any_locked = [], [], False
    for relation, kind, persistence, oid, file_number, locked in server.sessions.query(_RELATIONS, database=name):
        relations[relation] = (kind, persistence, "locked" if locked else "")
        oids += [oid, file_number]
        any_locked |= locked
        if kind == "S":
            reads.append(f"select '{relation}', last_value + is_called::int, null from {relation}")
        elif kind in "rm" and rows and not locked:
            reads.append(_ROWS.format(relation))
    sequences = {}
    for relation, number, digest in server.sessions.query(" union all ".join(reads), database=name) if reads else []:
        if digest is None:
            sequences[relation] = number
        else:
            relations[relation] += (f"{number} rows", digest)
    return Database(relations, sequences, oids, any_locked)


def read_rows(sessions: Sessions, database: str, tables: list[str]) -> list[tuple[Any, ...]]:
    """The count and a digest of the rows of each of these tables."""
    return sorted(sessions.query(" union all ".join(map(_ROWS.format, tables)), database=database)) if tables else []


def dump_schema(server: Server, programs: Programs, database: str) -> str:
    """pg_dump without data, whose order is physical, and without subscriptions, whose slots differ."""
    return programs.dump(server.conninfo(database), "--schema-only", "--no-subscriptions")


def run_amcheck(server: Server, programs: Programs, database: str, *, catalogs: bool) -> None:
    """Check the script's tables and B-trees, and with ``catalogs`` Postgres's own as well. Raises Difference."""
    # pg_class always: pg_amcheck fails when it finds nothing to check
    scope = ["--exclude-schema=pg_*temp_*"] if catalogs else ["--schema=public", "--table=pg_catalog.pg_class"]
    done = programs.run(
        "pg_amcheck", "--heapallindexed", "--no-strict-names", *scope, server.conninfo(database), timeout=DEADLINE_S
    )
    if done.returncode:
        raise Difference("pg_amcheck", f"database {database}:\n{done.stdout[:3000]}")


def initdb_settings(data: Path) -> set[str]:
    """The names of the settings that initdb has written into a data directory, without the documented differences."""
    written = re.findall(r"(?m)^(\w+) = ", (data / "postgresql.conf").read_text())
    first_cells = re.findall(r"(?m)^\| ([^|]*)", _DIFFERENCES.read_text())
    intended = re.findall(r"`(\w+)`", " ".join(first_cells))
    return {name.lower() for name in written} - {name.lower() for name in intended}


def read_settings(server: Server, names: set[str]) -> dict[str, str]:
    """The values of these settings, and of those that ALTER SYSTEM has set, as a new session gets them."""
    sql = "select name, reset_val from pg_settings where lower(name) = any(%s) or sourcefile like '%%.auto.conf'"
    return dict(server.sessions.query(sql, [sorted(names)]))
