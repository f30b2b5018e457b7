"""The first copy of a physical source: its base backup goes to the pageserver as it arrives."""

import asyncio
import tarfile
from collections.abc import AsyncIterator
from pathlib import Path

from neon_services.compute.datadir import pageserver_client
from neon_services.compute.jobs.follow import hosts
from neon_services.compute.jobs.follow.follower import APPLICATION_NAME, Follower
from neon_services.compute.spec import ComputeSpec
from neon_services.ground import backoff
from neon_services.ground.errors import NeonError, ProtocolViolation
from neon_services.protocols.follow import COPIED_FILE, Order, Origin, encode_origin, encode_piece
from neon_services.protocols.pgclient import PgClient
from neon_services.source.replication import BaseBackup
from neon_services.source.sessions import connect

_PIECE_BYTES, _PAGE_BYTES = 1 << 20, 8192
_NOT_PAGES = ("pg_control", "pg_filenode.map", "replorigin_checkpoint")
_PAUSE_FIRST_S, _PAUSE_MAX_S = 2.0, 600.0  # each attempt costs the source a checkpoint, and reads of all its files


async def copied_pieces(archive: AsyncIterator[bytes]) -> AsyncIterator[tuple[str, bytes]]:
    """The files of a tar that the pageserver stores, each in one piece or more. Raises ProtocolViolation."""
    held = bytearray()

    async def take(size: int) -> bytes:
        while len(held) < size:
            if (more := await anext(archive, None)) is None:
                raise ProtocolViolation("the source's base backup ends inside its archive")
            held.extend(more)
        taken = bytes(memoryview(held)[:size])
        del held[:size]
        return taken

    while any(header := await take(tarfile.BLOCKSIZE)):
        try:
            member = tarfile.TarInfo.frombuf(header, "utf-8", "replace")
        except tarfile.HeaderError as error:
            raise ProtocolViolation(f"the source's base backup is not a tar archive: {error}") from None
        path = member.name.removeprefix("./")
        is_whole = path.endswith(_NOT_PAGES) or path.startswith("pg_twophase/")
        step = max(member.size, 1) if is_whole else _PIECE_BYTES
        for begin in range(0, max(member.size, 1), step):
            piece = await take(min(step, member.size - begin))
            if member.isfile() and COPIED_FILE.fullmatch(path):
                # A part of a page was being written. Postgres ignores it too, and the WAL has the page.
                yield path, piece if is_whole else piece[: len(piece) - len(piece) % _PAGE_BYTES]
        await take(-member.size % tarfile.BLOCKSIZE)
    async for _ in archive:  # the backup's end is told after it
        pass


class FirstCopy(Follower):
    """Ends when the pageserver has the timeline, which the control plane learns there."""

    def __init__(self, order: Order, directory: Path, spec: ComputeSpec, pg_version: int) -> None:
        super().__init__(order, directory)
        self._spec, self._pg_version, self._attempts = spec, pg_version, 0

    async def run(self) -> None:
        if self._attempts:
            await asyncio.sleep(backoff.delay_s(self._attempts, _PAUSE_FIRST_S, _PAUSE_MAX_S))
        status, spec = await self._choose_host(), self._spec
        pageserver = await pageserver_client.connect(spec.pageserver, spec.ttid, spec.storage_auth_token)
        try:
            # It refuses if an earlier attempt has succeeded, whose slot must stay.
            await pageserver.start_copy_both(
                f"follow {spec.ttid.tenant_id} {spec.ttid.timeline_id} {self._pg_version // 10000}"
            )
            pageserver.send_copy_data(encode_origin(await self._copy_with_slot(status, pageserver)))
            if await pageserver.next_copy_data() is None:
                raise ConnectionResetError("the pageserver closed the connection before it had stored the first copy")
        finally:
            pageserver.close()

    async def _choose_host(self) -> hosts.HostStatus:
        statuses = await hosts.probe_all(self.logins, self.order.slot)
        problems = [status.problem or hosts.objection(status, self.order, self._pg_version) for status in statuses]
        if (chosen := hosts.best(status for status, problem in zip(statuses, problems, strict=True) if not problem)) is None:
            raise NeonError(problems[0])
        return chosen

    async def _copy_with_slot(self, status: hosts.HostStatus, pageserver: PgClient) -> Origin:
        login, slot = self.logins[status.host], self.order.slot
        async with connect(login) as session:
            await hosts.renew_slot(session, slot)
        self._attempts += 1
        self._report.host, self._report.copied_bytes = status.host, 0
        self.say("copying")
        watch = asyncio.create_task(self._watch_slot(status.host))
        try:
            return await self._copy(status, pageserver)
        except (NeonError, OSError) as error:
            self.say("waiting", f"the first copy has failed, and begins again: {error}")
            async with connect(login) as session:
                await hosts.drop_slot(session, slot)
            raise NeonError(self._report.message) from error
        finally:
            watch.cancel()

    async def _copy(self, status: hosts.HostStatus, pageserver: PgClient) -> Origin:
        rate_mb = self.order.max_rate_mb
        pace = f"CHECKPOINT 'spread', MAX_RATE {rate_mb << 10}" if rate_mb else "CHECKPOINT 'fast'"
        async with connect(self.logins[status.host], "true") as session:
            backup, has_begun = BaseBackup(session, f"LABEL '{APPLICATION_NAME}', {pace}"), False
            async for path, piece in copied_pieces(backup.archive()):
                if backup.tablespaces > 1:
                    raise NeonError("the source has a tablespace: move its contents to pg_default and drop it")
                if not has_begun:
                    pageserver.send_copy_data(encode_origin(Origin(backup.start_lsn, status.history)))
                    self._report.total_bytes, has_begun = backup.total_bytes, True
                if pageserver.closed:
                    await pageserver.next_copy_data()  # raises its reason, if it has given one
                    raise ConnectionResetError("the pageserver closed the connection")
                pageserver.send_copy_data(encode_piece(path, piece))
                await pageserver.drain()
                self._report.copied_bytes += len(piece)
        # A standby may have changed its timeline since the first probe.
        after = await hosts.probe(status.host, self.logins[status.host], self.order.slot)
        self._report.total_bytes = self._report.copied_bytes
        return Origin(backup.start_lsn, after.history or status.history, max(backup.start_lsn, backup.end_lsn))

    async def _watch_slot(self, host: str) -> None:
        while True:
            status = await hosts.probe(host, self.logins[host], self.order.slot)
            self._report.slot_bytes = self._report.lag_bytes = max(0, status.lsn - status.slot_lsn) if status.slot_lsn else 0
            await asyncio.sleep(5)
