"""The other ways to read a branch: a replica that follows it, a session at a past LSN, and the pooled name.

Each must show the tables that the stock primary shows. Sequences are left out, which a standby has up to 32 values ahead, and
so are unlogged tables, which it cannot read, and locked ones. The past must also answer about xids as the stock standby does.
"""

import contextlib
from functools import partial

from neon_services.ground.lsn import format_lsn
from tests.harness.waiting import wait_until
from tests.oracles.differential import contents
from tests.oracles.differential.branch import Branch
from tests.oracles.differential.difference import Both, on_endpoint
from tests.oracles.differential.replicas import Primary, Replicas
from tests.oracles.differential.sessions import DEADLINE_S, Sessions

_NAME = "differential reader"


def compare_readers(branch: Branch, replicas: Replicas, primary: Primary) -> int:
    """How many tables were compared. The replicas have caught up with the endpoint's ``primary``. Raises Difference."""
    endpoint, state = branch.endpoint, branch.state
    tables = {name: sorted(replicas.readable(name)) for name in contents.database_names(branch.stock)}

    def read(sessions: Sessions) -> dict[str, list]:
        return {name: contents.read_rows(sessions, name, tables[name]) for name in tables}

    def connect(address: str) -> contextlib.closing[Sessions]:
        return contextlib.closing(Sessions(lambda name: f"{endpoint.conninfo(name)} {address} application_name='{_NAME}'"))

    expected = read(branch.stock.sessions)
    with (
        connect(f"host={endpoint.branch_host} options=neon_lsn:{format_lsn(primary.lsn)}") as past,
        connect(f"host={endpoint.pooled_host}") as pooled,
    ):
        for reader, sessions in {"replica": replicas.sessions.endpoint, "past": past, "pooled name": pooled}.items():
            Both(expected, on_endpoint(reader, partial(read, sessions))).same(reader)
        on_endpoint("past", partial(primary.check_snapshot, past))
        state.xids.compare_standbys(Both(replicas.sessions.stock, past), "past", tracked=state.counters.stock.commit_timestamps)
        endpoint.kill_compute_of([past.value("select pg_backend_pid()")])  # only a few of a project may run
    # the pooler's idle backends would make a DROP DATABASE wait, which the stock server does not
    remaining = "select pg_terminate_backend(pid) from pg_stat_activity where application_name = %s"
    wait_until(lambda: not endpoint.sessions.query(remaining, [_NAME]), "the readers' backends to exit", DEADLINE_S)
    return sum(map(len, tables.values()))
