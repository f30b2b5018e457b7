"""The background tasks of a compute, and the watches among them that end it when it can no longer serve correctly."""

import asyncio
import os
import signal
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

from neon_services.compute.datadir.block_map import MAP_FILE, read_cache_state
from neon_services.compute.datadir.disk_room import has_filled_disk
from neon_services.compute.node.hang_watch import Progress, wait_for_hang
from neon_services.compute.node.lease import keep_lease
from neon_services.compute.node.postgres_process import PostgresProcess
from neon_services.compute.sessions import Server
from neon_services.compute.spec import ComputeSpec
from neon_services.compute_host.writeback import WritebackWatch
from neon_services.ground.lsn import format_lsn
from neon_services.ground.process import notify_systemd
from neon_services.ground.supervision import supervise

DISK_POLL_S = 5.0
LEASE_RETRY_S = 10.0
LEASE_MARGIN_S = 60.0
_DIFFERENCE_PERIOD_S = 2.0


class Watches:
    """The watches of a compute. Each runs until ``cancel``, and is restarted when it fails."""

    def __init__(self, pgdata: Path, fail: Callable[[str], object], stop: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Set up the watches. ``fail`` records why the compute ends, and ``stop`` stops Postgres at once."""
        self._pgdata, self._fail, self._stop = pgdata, fail, stop
        self._tasks: set[asyncio.Task[None]] = set()
        self.files_are_stale = False  #: the kernel has lost a write, so no later start may use the local files

    def spawn(self, what: str, work: Callable[[], Coroutine[Any, Any, None]]) -> "asyncio.Task[None]":
        task = supervise(what, work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def cancel(self) -> None:
        for task in self._tasks:
            task.cancel()

    def disk(self) -> None:
        """Start the watch that ends a compute which has filled its disk.

        Changed pages that find no space block all sessions. The storage has them too, and a new start has an empty disk.
        """

        async def watch() -> None:
            while True:
                await asyncio.sleep(DISK_POLL_S)
                if await asyncio.to_thread(has_filled_disk, self._pgdata):
                    return await self._end(f"{self._pgdata} has filled the disk: the next start frees the space")

        self.spawn("the watch of the disk", watch)

    def writeback(self, writeback: WritebackWatch) -> None:
        async def watch() -> None:
            error = await writeback.failure()
            self.files_are_stale = True
            await self._end(
                f"writeback failed on the file system of {self._pgdata}: {error}. Check the disk of this host; "
                "the next start has every acknowledged commit"
            )

        self.spawn("the watch of writeback", watch)

    def lease(self, spec: Callable[[], ComputeSpec]) -> None:
        async def watch() -> None:
            block_map = self._pgdata / MAP_FILE
            lost = await keep_lease(spec, lambda: read_cache_state(block_map).horizon, LEASE_RETRY_S, LEASE_MARGIN_S)
            await self._end(
                f"the pageserver has garbage-collected the history at {format_lsn(lost)}: the next start takes a new basebackup"
            )

        self.spawn("the lease on history", watch)

    def hangs(self, postgres: PostgresProcess, server: Server, progress: Callable[[], Progress]) -> None:
        async def watch() -> None:
            name = await wait_for_hang(postgres.pid, Path(server.socket_directory, f".s.PGSQL.{server.port}"), progress)
            self._fail(f"{name} hangs and is killed: the next start has every acknowledged commit")
            postgres.kill()
            if name != "Postgres" and (proposer := progress().proposer_pid):
                os.kill(proposer, signal.SIGKILL)  # or the stop would wait for its last words

        self.spawn("the watch for hangs", watch)
        self.spawn("the watch for differing pages", self._report_differences)

    async def _report_differences(self) -> None:
        """Report periodically a page that differs on the pageserver. The report is repeated for an agent that has restarted."""
        reported = ""
        while True:
            await asyncio.sleep(_DIFFERENCE_PERIOD_S)
            difference = read_cache_state(self._pgdata / MAP_FILE).difference
            if difference or reported:
                notify_systemd(f"X_DIFFERENCE={difference}", may_drop=True)
            reported = difference

    async def _end(self, reason: str) -> None:
        self._fail(reason)
        await self._stop()
