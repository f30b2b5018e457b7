"""A stock server that publishes one table, and the subscriptions of both sides to it.

The subscriber's table has no key, so a row that is applied twice shows in the comparison, as does a lost one.
"""

from collections.abc import Callable

from tests.harness.waiting import wait_until
from tests.oracles.differential.difference import Both
from tests.oracles.differential.server import Server
from tests.oracles.differential.sessions import DEADLINE_S
from tests.oracles.differential.stock import Stock

#: The database that every branch has. Scripts never drop it.
DATABASE = "app"
TABLE = "create table feed (id int)"
SETTINGS = {"wal_level": "logical", "max_replication_slots": "200", "max_wal_senders": "40"}


class Publisher:
    """Its server is made by ``launch`` on first use: most short scripts need none."""

    def __init__(self, launch: Callable[[], Stock]) -> None:
        self._launch = launch
        self._started: Stock | None = None
        self._rows = self._slots = 0

    @property
    def _server(self) -> Stock:
        if self._started is None:
            self._started = self._launch()
            self._started.sessions.query(f"{TABLE}; create publication feed for table feed")
        return self._started

    def statements(self, change: str) -> Both[str]:
        """What creates, enables, disables or drops the subscription. Each side gets a slot of its own."""
        if change != "create":
            statement = "drop subscription feed" if change == "drop" else f"alter subscription feed {change}"
            return Both(statement, statement)
        self._slots += 1
        create = f"create subscription feed connection '{self._server.conninfo('postgres')}' publication feed"
        return Both(*(f"{create} with (copy_data = false, slot_name = {side}_{self._slots})" for side in Both._fields))

    def publish(self, rows: int) -> None:
        """Commit rows in one transaction."""
        first, self._rows = self._rows + 1, self._rows + rows
        self._server.sessions.query("insert into feed select generate_series(%s::int, %s::int)", [first, self._rows])

    def catch_up(self, servers: Both[Server]) -> None:
        """If the stock server has an enabled subscription, publish one more row and wait until both sides have applied it."""
        if not servers.stock.sessions.query("select from pg_subscription where subenabled"):
            return
        self.publish(1)

        def wait(server: Server) -> None:
            arrived = f"select exists (select from feed where id = {self._rows})"
            wait_until(lambda: server.sessions.value(arrived, database=DATABASE), "the published row to arrive", DEADLINE_S)

        servers.map("subscription", wait)


def detach_subscriptions(server: Server) -> None:
    """Do to a stock server what the product does to a new, restored or kept branch."""
    if server.sessions.query("select from pg_subscription"):
        server.sessions.query("alter subscription feed disable", database=DATABASE)
        server.sessions.query("alter subscription feed set (slot_name = none)", database=DATABASE)
