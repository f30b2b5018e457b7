"""A database at one moment: a read-only compute that no client can reach, and its tables."""

import asyncio
import re
import shutil
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace

import msgspec
import psycopg
from psycopg import sql

from neon_services.compute.jobs.job_node import JobNode
from neon_services.compute.node.node import ComputeOptions
from neon_services.compute.node.read_only_node import ReadOnlyNode
from neon_services.compute.sessions import Session, column, exists
from neon_services.compute.spec import ComputeSpec
from neon_services.ground.errors import NeonError
from neon_services.ground.lsn import branch_lsn
from neon_services.protocols.catalogs import HOST_ROLES
from neon_services.protocols.row_history import Order

Progress = Callable[[str], None]

_SETTINGS = {
    "listen_addresses": "",
    "ssl": "off",
    "shared_buffers": "32MB",
    "log_min_messages": "fatal",
    "neon.fill_delay": "-1",
}
#: Values in forms that are read back exactly, whatever the role has set.
_READING = {
    "datestyle": "ISO",
    "intervalstyle": "postgres",
    "extra_float_digits": "3",
    "bytea_output": "hex",
    "lc_monetary": "C",
}
_READING |= {"statement_timeout": "0", "idle_session_timeout": "0", "jit": "off", "max_parallel_workers_per_gather": "0"}
_READING |= {"default_transaction_isolation": r"read\ committed", "standard_conforming_strings": "on", "enable_tidscan": "on"}

FIRST_USER_OID = 16384
_TABLES = """
SELECT json_build_object('oid', c.oid::bigint, 'file', pg_relation_filenode(c.oid)::bigint, 'schema', nspname, 'name', relname,
  'label', format('%I.%I', nspname, relname), 'is_logged', relpersistence = 'p', 'has_row_security', relrowsecurity,
  'ancestors', array(SELECT relid::text FROM pg_partition_ancestors(c.oid) WHERE relid <> c.oid),
  'parents', array(WITH RECURSIVE up(oid) AS (SELECT c.oid WHERE NOT relispartition
    UNION SELECT inhparent FROM pg_inherits, up WHERE inhrelid = up.oid) SELECT oid::regclass::text FROM up WHERE oid <> c.oid),
  'extension', (SELECT extname FROM pg_depend JOIN pg_extension e ON e.oid = refobjid
    WHERE (classid, objid, deptype) = (c.tableoid, c.oid, 'e')),
  'columns', array(SELECT json_build_array(attnum, attname, format_type(atttypid, atttypmod), attgenerated <> '',
      atttypid::bigint, atttypmod)
    FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND c.oid >= 16384 ORDER BY attnum),
  'key', coalesce((SELECT indkey[0:indnkeyatts - 1] FROM pg_index
    WHERE indrelid = c.oid AND indisunique AND indisvalid AND indpred IS NULL AND indexprs IS NULL AND NOT EXISTS (
      SELECT FROM pg_attribute WHERE attrelid = c.oid AND attnum = ANY (indkey[0:indnkeyatts - 1]) AND NOT attnotnull)
    ORDER BY indisprimary DESC, indexrelid LIMIT 1), '{}'))
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE relkind = 'r' AND relpersistence <> 't'
"""
REACHES_HOST = (
    "FROM pg_roles a, pg_roles b WHERE a.rolname = %s AND pg_has_role(a.oid, b.oid, 'MEMBER')"
    " AND (b.rolsuper OR b.rolname = ANY (string_to_array(%s, ' ')))"
)
#: Row security would hide rows from an owner, which can read them all as the privileged role.
_BYPASSING_ROLE = """
SELECT p.rolname FROM pg_roles r, pg_roles p WHERE r.rolname = %s AND p.rolname = current_setting('neon.privileged_role_name')
  AND p.rolbypassrls AND NOT (r.rolbypassrls OR r.rolsuper) AND pg_has_role(r.oid, p.oid, 'USAGE')
  AND pg_has_role(p.oid, 'pg_read_all_data', 'USAGE')
  AND EXISTS (SELECT FROM pg_class WHERE relrowsecurity AND (relforcerowsecurity OR NOT pg_has_role(r.oid, relowner, 'USAGE')))
"""


class Objection(NeonError):
    """The request cannot be served as it is. The text says what to change."""


class Column(msgspec.Struct, frozen=True, array_like=True):
    number: int
    name: str
    type: str
    is_generated: bool
    type_oid: int
    modifier: int


class Table(msgspec.Struct, frozen=True):
    oid: int
    file: int
    schema: str
    name: str
    label: str  #: the name for messages, which is also valid in SQL
    is_logged: bool
    ancestors: tuple[str, ...]
    columns: tuple[Column, ...]
    key: tuple[int, ...]
    #: The tables that it inherits from, such as a chunk's hypertable; a partition has ``ancestors`` instead.
    parents: tuple[str, ...]
    extension: str | None  #: the extension to which the table belongs
    has_row_security: bool = False

    @property
    def is_system(self) -> bool:
        return self.oid < FIRST_USER_OID  # not by its schema: a superuser can move a table into pg_catalog

    @property
    def is_chunk(self) -> bool:
        """Return whether the table is a chunk of a TimescaleDB hypertable."""
        return bool(self.parents) and re.search(r"_\d+_chunk$", self.name) is not None

    @property
    def shape(self) -> list[tuple[int, int]]:
        """Return the columns' numbers and types. While these and the file stay the same, a row changes only with its page."""
        return [(one.number, one.type_oid) for one in self.columns]

    def is_among(self, names: Sequence[str]) -> bool:
        """Return whether one of the names, with or without a schema, selects this table.

        A name also selects the table's partitions and children, and an empty list selects all tables.
        """
        labels = (self.label, *self.ancestors, *self.parents)
        own = {self.name, *labels, *(label.partition(".")[2] for label in labels)}
        own |= {name.replace('"', "") for name in own}
        return not names or not own.isdisjoint(names)


class PastNode(JobNode, ReadOnlyNode):
    def __init__(self, options: ComputeOptions, spec: ComputeSpec, lsn: int, number: int) -> None:
        static = replace(spec, is_replica=False, static_lsn=branch_lsn(lsn), keep_sessions=False)
        super().__init__(options, static, f"past{number}", _SETTINGS | {"port": str(5000 + number)})

    async def remove(self) -> None:
        await self.end("immediate")
        await asyncio.to_thread(shutil.rmtree, self.options.pgdata, ignore_errors=True)  # the agent deletes what is left

    def _write_access(self, superuser: str) -> None:
        """Trust all local connections.

        The socket's directory is private, and the library refuses a session that connects back to it.
        """
        super()._write_access(superuser)
        self._write_file("pg_hba.conf", "local all all trust\n")


@dataclass(slots=True)
class Past:
    """A database at one moment.

    Only ``reader`` reads rows, because policies and casts run users' code. It is a real login, which no code can leave.
    """

    admin: Session
    reader: Session | None  #: None: no rows are wanted
    database: int
    tables: list[Table]
    login: str = ""  #: the connection string of ``reader``

    @classmethod
    async def open(cls, node: PastNode, order: Order, stack: AsyncExitStack) -> "Past":
        """Open the sessions in the order's database on this compute. Raises Objection, NeonError."""
        server = await node.serving()
        async with await server.connect() as session:
            found, reaches_host = await asyncio.gather(
                column(session, "SELECT oid FROM pg_database WHERE datname = %s", order.database),
                exists(session, REACHES_HOST, order.role, " ".join(HOST_ROLES)),
            )
        if not found:
            raise Objection(f"database {order.database} did not exist at that moment: choose another moment or database")
        admin, reader, login = await stack.enter_async_context(await server.connect(order.database)), None, ""
        await admin.execute("SET quote_all_identifiers = off")  # names of types are compared as text
        if order.role:
            if reaches_host and not order.may_reach_host:
                raise Objection(f"role {order.role} was a superuser then: name another role, or ask a cluster administrator")
            options = " ".join(f"-c {name}={value}" for name, value in _READING.items())
            for privileged in await column(admin, _BYPASSING_ROLE, order.role):
                options += " -c role=" + re.sub(r"([\\\s])", r"\\\1", privileged)
            where = psycopg.conninfo.make_conninfo(host=server.socket_directory, port=server.port, dbname=order.database)
            login = psycopg.conninfo.make_conninfo(where, user=order.role, options=options)
            try:
                reader = await Session.connect(login, client_encoding="utf8", autocommit=True)
            except psycopg.OperationalError as error:
                reason = str(error).rpartition("FATAL:")[2].strip()
                raise Objection(f"role {order.role} could not log in at that moment ({reason}): name another role") from None
            await stack.enter_async_context(reader)
            await reader.execute("SET timezone = 'UTC'")  # not an option of the login, so that RESET gives the role's own
        return cls(admin, reader, found[0], await tables_of(admin), login)

    async def read(self, query: str, *parameters: str) -> list[tuple[str | None, ...]]:
        """Run a query as the user's role, and return Postgres's own text of each value. Parameters are $1, $2."""
        assert self.reader is not None
        async with psycopg.AsyncRawCursor(self.reader) as cursor:
            result = (await cursor.execute(query.encode(), parameters or None, prepare=False)).pgresult
            assert result is not None
            values = ([result.get_value(row, at) for at in range(result.nfields)] for row in range(result.ntuples))
            return [tuple(None if value is None else value.decode(errors="replace") for value in row) for row in values]


async def tables_of(session: Session) -> list[Table]:
    """List the database's tables. The session's search path must have only pg_catalog."""
    return msgspec.convert(await column(session, _TABLES), list[Table])


def quoted(name: str) -> str:
    return sql.Identifier(name).as_string()
