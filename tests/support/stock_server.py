"""A stock Postgres on a TCP port, alone or with a synchronous standby: the baseline of the benchmarks."""

import contextlib
import shutil
from collections.abc import Iterator
from pathlib import Path

from tests.support.cluster import make_directory, wait_until
from tests.support.compute_fixture import Database, run


class StockServer(Database):
    """With fsync, and trust authentication."""

    def __init__(self, directory: Path, major: int) -> None:
        make_directory(directory)
        super().__init__(directory / "data", major=major)
        self.uri = f"host=127.0.0.1 port={self.port} user={self.superuser} dbname=postgres"

    def initialise(self, **settings: object) -> None:
        self.initdb()
        self.configure(max_wal_size="4GB", listen_addresses="127.0.0.1", **settings)

    def destroy(self) -> None:
        if self.postmaster_pid:
            self.stop()
        shutil.rmtree(self.pgdata.parent)


@contextlib.contextmanager
def with_standby(base: Path, major: int, **settings: object) -> Iterator[tuple[StockServer, StockServer]]:
    """A primary, and the standby for whose flush its commits wait."""
    with contextlib.ExitStack() as stack:
        primary, standby = (StockServer(base / name, major) for name in ("stock-primary", "stock-standby"))
        stack.callback(standby.destroy)
        stack.callback(primary.destroy)
        primary.initialise(synchronous_standby_names="standby", **settings)
        primary.start()
        run(standby.bin / "pg_basebackup", "-D", standby.pgdata, "-d", f"{primary.uri} application_name=standby", "-Rcfast")
        standby.configure(port=standby.port, unix_socket_directories=standby.sockets)
        standby.start()
        wait_until(lambda: primary.query("select sync_state from pg_stat_replication") == [("sync",)], "the standby")
        yield primary, standby


def stock_with_root(whole):
    """The body of a fixture: yields the connection string of the superuser ``root`` of a new stock server."""
    server = StockServer(whole.base / "stock", whole.major)
    server.initialise(timezone="UTC")
    server.start()
    server.query("create role root superuser login")
    yield f"{server.uri} user=root"
    server.destroy()
