"""Turns a pageserver's basebackup into the data directory for one start of a compute.

The LSN of a start is known only after the election. But the pageserver mostly has all WAL by then, so a directory at its latest
LSN is built meanwhile, or at that of parked files.

Invariant: such a directory is used only if the election gives exactly that LSN.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable
from functools import partial
from pathlib import Path

from neon_services.compute.datadir.datadir import DataDirectory, build_data_directory
from neon_services.compute.datadir.disk_room import retire_directory
from neon_services.compute.datadir.pageserver_client import PATIENCE_S, fetch_basebackup
from neon_services.compute.datadir.parked_files import ParkedFiles
from neon_services.compute.spec import ComputeSpec
from neon_services.compute.start_times import StartTimes, milliseconds_since
from neon_services.ground.errors import NeonError
from neon_services.ground.lsn import Lsn, format_lsn

log = logging.getLogger(__name__)


class Preparation:
    """Builds ``pgdata``, and notes in ``times`` how long that took."""

    def __init__(self, spec: ComputeSpec, pgdata: Path, times: StartTimes) -> None:
        self._spec, self._pgdata, self._times = spec, pgdata, times

    async def beside(self, election: Awaitable[Lsn], parked: ParkedFiles | None = None) -> DataDirectory:
        """Build the data directory during the election, and return it at the elected LSN. Raises NeonError, OSError."""
        guess = asyncio.create_task(self._guess(parked))
        try:
            lsn = await election
            # After a recovery from the bucket the WAL may end before the parked files, and the guess would wait for it.
            directory = None if parked is not None and parked.lsn > lsn else await guess
        finally:
            guess.cancel()
        if directory is not None and directory.base_lsn == lsn:
            return directory
        # the guess has no patience with a pageserver that has only just got the tenant
        return await self.at(lsn, parked=parked if parked is not None and parked.lsn == lsn and parked.is_untouched else None)

    async def _guess(self, parked: ParkedFiles | None) -> DataDirectory | None:
        try:
            return await self.at(None if parked is None else parked.lsn, 0, parked)
        except (NeonError, OSError) as error:
            log.info("no basebackup before the end of the election: %s", error)
            return None

    async def at(self, lsn: Lsn | None, patience_s: float = PATIENCE_S, parked: ParkedFiles | None = None) -> DataDirectory:
        """Build the data directory at this LSN, or at the pageserver's latest.

        A replica's may be later. Raises NeonError, OSError.
        """
        spec, pgdata, times, started = self._spec, self._pgdata, self._times, time.monotonic()
        where = "the latest LSN" if lsn is None else format_lsn(lsn)
        log.info("taking the basebackup at %s from pageserver %s:%d", where, spec.pageserver.host, spec.pageserver.port)
        spool, options = pgdata.with_name(f"{pgdata.name}.spool"), [] if parked is None else ["--no-pages"]
        if spec.is_read_only:  # the record before is known only of the last one
            options += ["--replica", *(["--ingested"] if spec.is_replica else [])]
        tar = await fetch_basebackup(
            spec.pageserver, spec.ttid, lsn, spec.storage_auth_token, patience_s=patience_s, spool=spool, options=options
        )
        times.basebackup_ms, started = milliseconds_since(started), time.monotonic()
        times.basebackup_bytes = len(tar) + sum(file.stat().st_size for file in spool.rglob("[0-9A-F]*"))
        retire_directory(pgdata)
        adopt = None if parked is None else parked.adopt
        build = partial(build_data_directory, standby=spec.is_read_only, follows=spec.is_replica)
        directory = await asyncio.to_thread(build, pgdata, tar, None if spec.is_replica else lsn, spec.ttid, spool, adopt)
        times.build_data_directory_ms = milliseconds_since(started)
        return directory
