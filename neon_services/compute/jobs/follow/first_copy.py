"""The first copy of a physical source: its base backup goes to the pageserver as it arrives.

A copy that is resumed keeps its start LSN and its slot. Each page is then some version from after that LSN, as in any base
backup, and the WAL from there makes them consistent.
"""

import asyncio
import tarfile
import time
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec

from neon_services.compute.datadir import pageserver_client
from neon_services.compute.jobs.follow import hosts
from neon_services.compute.jobs.follow.follower import APPLICATION_NAME, Follower
from neon_services.compute.spec import ComputeSpec
from neon_services.ground import backoff
from neon_services.ground.errors import NeonError, ProtocolViolation
from neon_services.protocols.follow import COPIED_FILE, RELATION_FILE, Order, Origin, decode_origin, encode_origin, encode_piece
from neon_services.protocols.pgclient import PgClient
from neon_services.source.files import FileBackup, may_read_files
from neon_services.source.replication import BaseBackup
from neon_services.source.sessions import Session, column, connect

_PIECE_BYTES, _PAGE_BYTES = 1 << 20, 8192
_NOT_PAGES = ("pg_control", "pg_filenode.map", "replorigin_checkpoint")
_PAUSE_FIRST_S, _PAUSE_MAX_S = 2.0, 600.0  # each attempt costs the source a checkpoint
_STUCK_MAX = 3  # attempts without progress, after which the slot is dropped
#: A server that has restarted may be a restored snapshot. Without full pages the WAL between two attempts cannot be replayed.
#: A checksum failure ends a backup only after its last file.
_SERVER = """
SELECT concat(extract(epoch FROM pg_postmaster_start_time()), ' ', (SELECT sum(checksum_failures) FROM pg_stat_database))
WHERE current_setting('full_page_writes')::boolean
"""


async def copied_pieces(archive: AsyncIterator[bytes]) -> AsyncIterator[tuple[str, bytes]]:
    """Yield the files of a tar that the pageserver stores, each in one piece or more. Raises ProtocolViolation."""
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


async def _read_stored(pageserver: PgClient) -> tuple[Origin | None, dict[str, int]]:
    origin, stored = await pageserver.next_copy_data(), dict[str, int]()
    while origin and (sizes := await pageserver.next_copy_data()):
        stored.update(msgspec.json.decode(sizes))
    return decode_origin(origin) if origin else None, stored


class FirstCopy(Follower):
    """The task that makes the first copy.

    It ends when the pageserver has the timeline, which the control plane learns there.
    """

    def __init__(self, order: Order, directory: Path, spec: ComputeSpec, pg_version: int) -> None:
        super().__init__(order, directory)
        self._spec, self._pg_version, self._attempts = spec, pg_version, 0
        self._stuck = 0

    async def run(self) -> None:
        if self._attempts:
            await asyncio.sleep(backoff.delay_s(self._attempts, _PAUSE_FIRST_S, _PAUSE_MAX_S))
        status, spec = await self._choose_host(), self._spec
        pageserver = await pageserver_client.connect(spec.pageserver, spec.ttid, spec.storage_auth_token)
        try:
            # It refuses if an earlier attempt has succeeded, whose slot must stay.
            await pageserver.start_copy_both(
                f"follow {spec.ttid.tenant_id} {spec.ttid.timeline_id} {self._pg_version // 10000} resume"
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
        origin, stored = await _read_stored(pageserver)
        async with connect(login) as session:
            server = "".join(await column(session, _SERVER))
            if not (origin and server and origin.server == server and 0 < status.slot_lsn <= origin.start_lsn):
                origin, stored = Origin(0, status.history, server=server, begun_at=time.time()), {}
                await hosts.renew_slot(session, slot)
            by_sql = bool(stored) and await may_read_files(session)
        self._attempts += 1
        self._report.host, self._report.copied_bytes = status.host, (before := sum(stored.values()))
        self.say("copying")
        watch = asyncio.create_task(self._watch_slot(status.host))
        try:
            async with connect(login, "" if by_sql else "true") as session:
                origin = await (self._copy_files if by_sql else self._copy_archive)(session, pageserver, origin, stored)
        except (NeonError, OSError) as error:
            self.say("waiting", f"the first copy has failed, and is retried: {error}")
            self._stuck = 0 if self._report.copied_bytes > before else self._stuck + 1
            if stored and not self._stuck:
                self._attempts = 1
            if self._stuck >= _STUCK_MAX or not (server and self._report.copied_bytes):
                async with connect(login) as session:
                    await hosts.drop_slot(session, slot)
            raise NeonError(self._report.message) from error
        finally:
            watch.cancel()
        # A standby may have changed its timeline since the first probe.
        after = await hosts.probe(status.host, login, slot)
        self._report.total_bytes = self._report.copied_bytes
        return msgspec.structs.replace(origin, history=after.history or status.history)

    async def _copy_archive(self, session: Session, pageserver: PgClient, origin: Origin, stored: dict[str, int]) -> Origin:
        """Copy the source with BASE_BACKUP. It cannot skip files, so the source sends again what is stored already."""
        rate_mb, to_skip = self.order.max_rate_mb, Counter(stored)
        pace = f"CHECKPOINT 'spread', MAX_RATE {rate_mb << 10}" if rate_mb else "CHECKPOINT 'fast'"
        backup, has_begun = BaseBackup(session, f"LABEL '{APPLICATION_NAME}', {pace}"), False
        async for path, piece in copied_pieces(backup.archive()):
            if backup.tablespaces > 1:
                raise NeonError("the source has a tablespace: move its contents to pg_default and drop it")
            if not has_begun:
                if not origin.start_lsn:
                    origin = msgspec.structs.replace(origin, start_lsn=backup.start_lsn, total_bytes=backup.total_bytes)
                pageserver.send_copy_data(encode_origin(origin))
                self._report.total_bytes, has_begun = backup.total_bytes, True
            skipped = min(to_skip[path], len(piece))
            to_skip[path] -= skipped
            await self._send(pageserver, path, piece[skipped:])
        return msgspec.structs.replace(origin, consistent_lsn=max(backup.start_lsn, backup.end_lsn))

    async def _copy_files(self, session: Session, pageserver: PgClient, origin: Origin, stored: dict[str, int]) -> Origin:
        rate, due = self.order.max_rate_mb << 20, time.monotonic()
        backup = FileBackup(session, APPLICATION_NAME, fast=not rate)
        pageserver.send_copy_data(encode_origin(origin))
        self._report.total_bytes = origin.total_bytes
        async for path, piece in backup.pieces(stored):
            await self._send(pageserver, path, piece)
            if rate:
                due = max(due + len(piece) / rate, time.monotonic())
                await asyncio.sleep(due - time.monotonic())
        return msgspec.structs.replace(origin, consistent_lsn=max(origin.start_lsn, backup.end_lsn))

    async def _send(self, pageserver: PgClient, path: str, piece: bytes) -> None:
        if pageserver.closed:
            await pageserver.next_copy_data()  # raises its reason, if it has given one
            raise ConnectionResetError("the pageserver closed the connection")
        pageserver.send_copy_data(encode_piece(path, piece))
        await pageserver.drain()
        self._report.copied_bytes += len(piece) if RELATION_FILE.fullmatch(path) else 0

    async def _watch_slot(self, host: str) -> None:
        while True:
            status = await hosts.probe(host, self.logins[host], self.order.slot)
            self._report.slot_bytes = self._report.lag_bytes = max(0, status.lsn - status.slot_lsn) if status.slot_lsn else 0
            await asyncio.sleep(5)
