"""A timeline's WAL, as its safekeepers give it: where records end, and the checkpoints from which recovery can begin."""

import struct
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from neon_services.ground.ids import TimelineId
from neon_services.ground.lsn import WAL_SEGMENT_SIZE, Lsn, segment_file_name, segment_number
from neon_services.wal.decoder import WalDecoder
from neon_services.walproposer.config import parse_config
from neon_services.walproposer.fetch import fetch_wal
from tests.support.cluster import Cluster

_XLOG, _CHECKPOINT_ONLINE = 0, 0x10
_HEAP, _INSERT, _OPCODE_MASK = 10, 0x00, 0x70
_SYSTEM_IDENTIFIER_AT = 24  # in the first page of a segment


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """An online checkpoint: where its redo begins, and its record."""

    redo: Lsn
    record: Lsn
    end: Lsn


@dataclass(frozen=True, slots=True)
class Insert:
    """A record that puts a row into a table."""

    start_lsn: Lsn
    end_lsn: Lsn
    file_name: str


class Wal:
    """WAL from ``start`` to ``end`` in segment files."""

    def __init__(self, directory: Path, start: Lsn, end: Lsn, major: int) -> None:
        self._directory = directory
        self.end = end
        ends, self.checkpoints = [], []
        self._inserts: list[Insert] = []
        decoder = WalDecoder(start, major)
        while decoder.position < end:
            batch = decoder.feed(self.read(decoder.position, min(end, Lsn(decoder.position + (1 << 20)))))
            ends.append(batch.records["end_lsn"].copy())
            for row in batch.records[(batch.records["rmid"] == _XLOG) & (batch.records["info"] & 0xF0 == _CHECKPOINT_ONLINE)]:
                (redo,) = struct.unpack_from("<Q", batch.blob, int(row["blob_off"]) + 8 + int(row["main_off"]))
                if redo >= start:
                    self.checkpoints.append(Checkpoint(Lsn(redo), Lsn(int(row["start_lsn"])), Lsn(int(row["end_lsn"]))))
            inserts = (batch.records["rmid"] == _HEAP) & (batch.records["info"] & _OPCODE_MASK == _INSERT)
            for row in batch.records[inserts][:1]:
                ref = batch.refs[int(row["first_ref"])]
                name = f"base/{ref['db']}/{ref['rel']}" if ref["db"] else f"global/{ref['rel']}"
                self._inserts.append(Insert(Lsn(int(row["start_lsn"])), Lsn(int(row["end_lsn"])), name))
        #: The end of every record, in order.
        self.record_ends = np.concatenate(ends)

    def first_insert_after(self, lsn: Lsn) -> Insert:
        """One that begins at or after an LSN; of those that lie close together only one is known."""
        return next(insert for insert in self._inserts if insert.start_lsn >= lsn)

    def read(self, start: Lsn, end: Lsn) -> bytes:
        """WAL of one segment, at most to its end."""
        end = min(end, Lsn((segment_number(start) + 1) * WAL_SEGMENT_SIZE))
        if start >= end:
            return b""
        with (self._directory / segment_file_name(segment_number(start))).open("rb") as file:
            file.seek(start % WAL_SEGMENT_SIZE)
            return file.read(end - start)


async def fetch(cluster: Cluster, timeline: TimelineId, start: Lsn, end: Lsn, system_identifier: int, directory: Path) -> Wal:
    """The WAL of a timeline from the segment on that holds ``start``; records are known from ``start`` on."""
    config = parse_config(
        {
            "tenant_id": str(cluster.tenant),
            "timeline_id": str(timeline),
            "safekeepers": [f"127.0.0.1:{member.pg_port}" for member in cluster.voters],
            "pg_version": cluster.major * 10000,
        }
    )
    directory.mkdir()
    first = Lsn(start - start % WAL_SEGMENT_SIZE)
    await fetch_wal(config, first, end, directory)
    # the first header of a timeline was made by a safekeeper, which did not know the system
    with (directory / segment_file_name(segment_number(first))).open("r+b") as file:
        file.seek(_SYSTEM_IDENTIFIER_AT)
        file.write(struct.pack("<Q", system_identifier))
    return Wal(directory, start, end, cluster.major)
