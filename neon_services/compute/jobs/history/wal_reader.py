"""Decoded WAL of one timeline, from its safekeepers, which fetch old segments from the bucket."""

import asyncio
import struct
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from dataclasses import dataclass

from neon_services.compute.node.following import connect_safekeeper
from neon_services.compute.spec import ComputeSpec
from neon_services.ground.errors import NeonError, ProtocolViolation
from neon_services.ground.lsn import WAL_SEGMENT_SIZE, XLOG_BLCKSZ, Lsn, format_lsn
from neon_services.wal.decoder import WalBatch, WalDecoder
from neon_services.wal.record_kinds import STANDBY, are_shutdown_checkpoints

REWIND_MAX_BYTES = 4 << 30
_BATCH_BYTES, _FIRST_REWIND_BYTES = 4 << 20, 1 << 18
_SILENCE_S = 15.0
_XLOG_DATA = struct.Struct("!cQQq")
_RUNNING_XACTS, _NEXT_AND_OLDEST, _CHECKPOINT_NEXT = 0x10, struct.Struct("<12xII"), struct.Struct("<24xI")


class NoWal(NeonError):
    """No safekeeper can supply the requested WAL."""


@dataclass(frozen=True, slots=True)
class Horizon:
    """An LSN after which lie all records of the transactions from ``xid`` on.

    ``xid`` is None if that is known of no transaction.
    """

    lsn: int
    xid: int | None


def main_data(batch: WalBatch, row: int) -> bytes:
    record = batch.records[row]
    at = int(record["blob_off"]) + 8 + int(record["main_off"])
    return batch.blob[at : at + int(record["main_len"])]


class WalReader:
    def __init__(self, spec: ComputeSpec, first_lsn: int, major: int, progress: Callable[[str], None]) -> None:
        self._spec, self._first_lsn, self.major, self._progress = spec, first_lsn, major, progress

    async def read(self, start: int, end: int) -> AsyncGenerator[WalBatch, None]:
        """Yield the records that end by ``end``, beginning at ``start`` or with the first record on that page. Raises NoWal."""
        decoder, reason = WalDecoder(start, self.major), ""
        for address in self._spec.safekeepers if start < end else ():
            try:
                async with aclosing(self._stream(address, decoder.position, end)) as stream:
                    async for pieces in stream:
                        self._progress(f"reading WAL: {decoder.position - start >> 20} of {end - start >> 20} MB")
                        yield decoder.feed(*pieces)
                return
            except (OSError, NeonError) as error:
                reason, decoder = str(error) or "timeout", WalDecoder(decoder.next_lsn, self.major)
        if reason:
            raise NoWal(f"cannot read the WAL at {format_lsn(decoder.position)}: {reason}")

    async def _stream(self, address: str, position: int, end: int) -> AsyncGenerator[list[bytes], None]:
        source, pieces, fed = await connect_safekeeper(self._spec, address), [], position
        try:
            await asyncio.wait_for(
                source.start_copy_both(f"START_REPLICATION PHYSICAL {format_lsn(Lsn(position))}"), _SILENCE_S
            )
            while position < end:
                async with asyncio.timeout(_SILENCE_S):
                    while (body := await source.next_copy_data()) is not None and body[:1] != b"w":
                        pass  # a keepalive
                if body is None or _XLOG_DATA.unpack_from(body)[1] != position:
                    raise ProtocolViolation("the stream has ended early, or has a gap")
                pieces.append(body[_XLOG_DATA.size : _XLOG_DATA.size + end - position])
                position += len(pieces[-1])
                if position == end or position - fed >= _BATCH_BYTES:
                    yield pieces
                    pieces, fed = [], position
        finally:
            source.abort()

    async def rewind(self, lsn: int, xid: int | None = None) -> Horizon:
        """Return where to start reading to get all records of this transaction, or of all that are open at ``lsn``.

        Records that say which xid comes next prove that. Postgres writes one every 15 s, and at each checkpoint.
        """
        found, start, end, step = Horizon(self.page_of(lsn), None), lsn, lsn, _FIRST_REWIND_BYTES
        while start > max(self._first_lsn, lsn - REWIND_MAX_BYTES):
            # segments leave the bucket one by one, and what is left of the last one must not be missed
            start, step = self.page_of(max(start - step, (start - 1) // WAL_SEGMENT_SIZE * WAL_SEGMENT_SIZE)), 2 * step
            proofs = []
            try:
                # No proof lies after a record of the transaction, so the segments of a large one need only a glance.
                glance = self.read(start, start + _FIRST_REWIND_BYTES * (end - start > 4 * _FIRST_REWIND_BYTES))
                if xid is None or not any([(batch.records["xid"] == xid).any() async for batch in glance]):
                    async for batch in self.read(start, end):
                        proofs += proofs_in(batch)
            except NoWal:
                break
            found, end = Horizon(start, found.xid), min(lsn, start + XLOG_BLCKSZ)
            for at, next_xid, oldest in reversed(proofs):
                xid, found = oldest if xid is None else xid, Horizon(start, next_xid)
                if (xid - next_xid) % 2**32 < 2**31:
                    return Horizon(at, next_xid)
        return found

    def page_of(self, lsn: int) -> int:
        return max(self._first_lsn, lsn - lsn % XLOG_BLCKSZ)


def proofs_in(batch: WalBatch) -> list[tuple[int, int, int]]:
    """Return the LSN, the next xid and the oldest open xid of each record that names them.

    A shutdown omits prepared transactions, which then count as partial.
    """
    records, found = batch.records, []
    is_shutdown = are_shutdown_checkpoints(records)
    for row in (is_shutdown | ((records["rmid"] == STANDBY) & (records["info"] & 0xF0 == _RUNNING_XACTS))).nonzero()[0]:
        xids = (_CHECKPOINT_NEXT if is_shutdown[row] else _NEXT_AND_OLDEST).unpack_from(main_data(batch, row))
        found.append((int(records["start_lsn"][row]), xids[0], xids[-1]))
    return found
