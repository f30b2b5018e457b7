"""A standby: a replica without clients, which keeps a cache warm for the day that its primary is lost.

The storage knows one Postgres timeline, so promotion is a warm wake. The standby wins an election, which fences the old primary
and fixes the end of the WAL. It replays to there, flushes its buffers, stops, and parks its files for a new primary.

Invariant: the files are parked under the LSN of that election only if replay has reached exactly that. Should more WAL be
committed afterwards, the next election gives a higher LSN, and the files are not adopted.
"""

import asyncio
import contextlib
import logging
from collections.abc import Mapping
from dataclasses import replace

import psycopg

from neon_services.compute.datadir.block_map import MAP_FILE, read_sizes
from neon_services.compute.datadir.datadir import DataDirectory
from neon_services.compute.datadir.hot_pages import list_smallest
from neon_services.compute.datadir.parked_files import park, take_stock
from neon_services.compute.node.drain import wait_for_removal
from neon_services.compute.node.following import ask_commit_lsns, find_source
from neon_services.compute.node.node import ComputeOptions, StopRequest
from neon_services.compute.node.read_only_node import ReadOnlyNode
from neon_services.compute.proposer_child import ProposerChild
from neon_services.compute.sessions import Session, column
from neon_services.compute.spec import ComputeSpec
from neon_services.compute.status import Status, WrongStatus
from neon_services.ground.errors import ConfigError, NeonError
from neon_services.ground.lsn import Lsn, format_lsn, parse_lsn, skip_page_header
from neon_services.protocols.aux_files import HOT_PAGES
from neon_services.wal.control_data import DBState

log = logging.getLogger(__name__)

CATCH_UP_S = 3.0  #: if a standby needs longer to catch up, a cold start is faster
_FLUSH_FILE = "neon.flush"  # postgres_ext/neon/standby.c deletes it when it has written all buffers
_ELECTION_S, _FLUSH_S, _WARM_S = 6.0, 10.0, 15.0
_SOURCE_PATIENCE_S, _POLL_S = 0.1, 0.005


async def _wait_for_replay(session: Session, end: Lsn) -> Lsn:
    while (replayed := parse_lsn((await column(session, "SELECT pg_last_wal_replay_lsn()::text"))[0])) < end:  # noqa: ASYNC110
        await asyncio.sleep(_POLL_S)
    return replayed


class StandbyNode(ReadOnlyNode):
    """One standby, which is started once and promoted at most once."""

    def __init__(self, options: ComputeOptions, spec: ComputeSpec) -> None:
        super().__init__(options, spec)
        self._is_promoted = False

    async def _build(self) -> DataDirectory:
        directory = await super()._build()
        sizes = read_sizes((directory.path / MAP_FILE).read_bytes())
        with (directory.path / HOT_PAGES).open("ab") as file:  # a young primary has written no list yet
            file.write(list_smallest(sizes, self.spec.setting("effective_cache_size")))
        return directory

    def _standby_settings(self, spec: ComputeSpec) -> Mapping[str, str]:
        # a proxy may still know this address from when the primary ran here
        return {**super()._standby_settings(spec), "listen_addresses": "", "wal_retrieve_retry_interval": "50ms"}

    async def prepare_handover(self) -> None:
        """Replay the primary's latest list of hot pages, and fetch them."""
        if self.spec.keep_sessions:
            with contextlib.suppress(TimeoutError, psycopg.Error):  # the promotion finds out whether it can catch up
                async with asyncio.timeout(_FLUSH_S), await self.server.connect() as session:
                    await _wait_for_replay(session, max((await ask_commit_lsns(self.spec)).values(), default=Lsn(0)))
            await wait_for_removal([self.options.pgdata / f"{HOT_PAGES}{suffix}" for suffix in ("", ".reading")], _WARM_S)
        await super().prepare_handover()

    async def promote(self, primary: ComputeSpec) -> None:
        """Fence the old primary and replay all its WAL, so that a stop parks the cache. Raises NeonError."""
        if self.status.current is not Status.RUNNING or self._is_promoted:
            raise WrongStatus(f"invalid compute status for promotion: {self.status.current.value}")
        if primary.ttid != self.spec.ttid or primary.is_read_only:
            raise ConfigError(f"spec: not that of a primary of timeline {self.spec.ttid}")
        self._is_promoted = True
        self.spec = replace(primary, is_replica=True, is_standby=True)
        self._write_token(self.spec)
        self._stream_from(self._source)  # replay may need pages, and the pageserver may be another one by now
        proposer = ProposerChild(self._committed)
        try:
            async with asyncio.timeout(_ELECTION_S):
                await proposer.start(self.options.proposer, self._write_proposer_config(primary), self._environment())
                end = await proposer.ready()
            async with asyncio.timeout(CATCH_UP_S), await self.server.connect() as session:
                replayed = await self._replay_to(session, end)
        except (TimeoutError, psycopg.Error) as error:
            raise NeonError(f"the standby has not caught up: {str(error) or 'timeout'}") from error
        finally:
            await proposer.kill()
        if skip_page_header(replayed) != skip_page_header(end):
            raise NeonError(f"another compute has written WAL after {format_lsn(end)}")
        self.final_lsn = end

    async def _replay_to(self, session: Session, end: Lsn) -> Lsn:
        async def change_source() -> None:
            await asyncio.sleep(_SOURCE_PATIENCE_S)  # the safekeeper may be lost with the primary
            self._stream_from(await find_source(self.spec, end))

        changing = asyncio.create_task(change_source())
        try:
            return await _wait_for_replay(session, end)
        finally:
            changing.cancel()

    async def _stop_in_order(self, request: StopRequest) -> int:
        pgdata, end = self.options.pgdata, self.final_lsn
        if end is None or request.mode != "fast" or not self.options.park:
            return await super()._stop_in_order(replace(request, mode="immediate"))
        (pgdata / _FLUSH_FILE).touch()
        try:
            async with asyncio.timeout(_FLUSH_S):
                await super()._stop_in_order(request)
        except TimeoutError:
            await self._stop_at_once()
        is_whole = (
            self._postgres.ended.result() == 0 and not (pgdata / _FLUSH_FILE).exists() and not self._watches.files_are_stale
        )
        if is_whole and (cache := await asyncio.to_thread(take_stock, pgdata, DBState.SHUTDOWNED_IN_RECOVERY)):
            await asyncio.to_thread(park, pgdata, cache, self.spec.ttid, end)
        else:
            log.warning("the standby has not written all its buffers: the new primary starts cold")
        return 0
