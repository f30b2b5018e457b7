"""The other ways to read a branch: a replica that follows it, a session at a past LSN, and the pooled name.

Each must show the tables that the stock primary shows. Sequences are left out, which a standby has up to 32 values ahead, and
so are unlogged tables, which it cannot read, and locked ones.
"""

import contextlib
from functools import partial

import psycopg

from neon_services.ground.lsn import parse_lsn
from tests.differential import contents
from tests.differential.branch import Branch
from tests.differential.difference import Both, on_endpoint
from tests.differential.server import Server
from tests.differential.sessions import DEADLINE_S, Sessions
from tests.waiting import wait_until

_NAME = "differential reader"


def compare_readers(branch: Branch) -> int:
    """How many tables were compared. Raises Difference."""
    endpoint, lsn = branch.endpoint, branch.servers.map("flush", Server.flush).endpoint
    tables, expected = {}, {}
    for name in contents.database_names(branch.stock):
        relations = contents.read_database(branch.stock, name, rows=False).relations
        tables[name] = [table for table, found in relations.items() if found in (("r", "p", ""), ("m", "p", ""))]
        expected[name] = contents.read_rows(branch.stock.sessions, name, tables[name])

    def read(reader: str, address: str) -> dict[str, list]:
        sessions = Sessions(lambda database: f"{endpoint.conninfo(database)} {address} application_name='{_NAME}'")
        with contextlib.closing(sessions):
            if reader == "replica":
                wait_until(lambda: _has_replayed(sessions, lsn), "the replica to catch up", DEADLINE_S)
            rows = {name: contents.read_rows(sessions, name, tables[name]) for name in tables}
            if reader == "past":  # only a few of a project may run
                endpoint.kill_compute_of(sessions.value("select pg_backend_pid()"))
            return rows

    addresses = {
        "replica": f"host={on_endpoint('replica', endpoint.replica_host)}",
        "past": f"host={endpoint.branch_host} options=neon_lsn:{lsn}",
        "pooled name": f"host={endpoint.pooled_host}",
    }
    for reader, address in addresses.items():
        Both(expected, on_endpoint(reader, partial(read, reader, address))).same(reader)
    # the pooler's idle backends would make a DROP DATABASE wait, which the stock server does not
    remaining = "select pg_terminate_backend(pid) from pg_stat_activity where application_name = %s"
    wait_until(lambda: not endpoint.sessions.query(remaining, [_NAME]), "the readers' backends to exit", DEADLINE_S)
    return sum(map(len, tables.values()))


def _has_replayed(sessions: Sessions, lsn: str) -> bool:
    try:
        return parse_lsn(sessions.value("select pg_last_wal_replay_lsn()::text")) >= parse_lsn(lsn)
    except psycopg.OperationalError:
        sessions.close()  # it stops when the primary raises a limit, and the next connection starts it again
        raise
