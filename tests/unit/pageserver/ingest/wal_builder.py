"""WAL for ingest tests, record by record: the columns that the decoder would give, without Postgres."""

import struct
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from neon_services.ground.lsn import Lsn
from neon_services.pageserver import keys
from neon_services.pageserver.ingest.rows import RowBuilder
from neon_services.pageserver.ingest.tip import encode_prepared
from neon_services.pageserver.ingest.wal_ingest import WalIngest
from neon_services.pageserver.layers.native_records import ZERO_PAGE, apply
from neon_services.pageserver.read.reconstruct import Reconstructor
from neon_services.pageserver.timeline.relations import encode_databases
from neon_services.pageserver.timeline.slru import encode_segments
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.wal.control_data import CheckPoint
from neon_services.wal.records import RECORD_DTYPE, REF_DTYPE, REF_IMPLIED_VM, REF_WILL_INIT, WalBatch
from neon_services.wal.redo_frames import RedoRequest, RedoResult, RedoStatus
from tests.support.memory_timeline import in_memory_timeline

START = 0x0100_0028
FIRST_XID = 1024

Ref = tuple[int, int, int, int, int, int]  # spc, db, rel, fork, block, flags


class FakeRedo:
    """Pages as texts of what was applied to them: ``base+lsn+lsn``."""

    async def apply(self, requests: Sequence[RedoRequest]) -> list[RedoResult]:
        answers = []
        for request in requests:
            text = b"init" if request.base is None else request.base.rstrip(b"\0") or b"zero"
            at = 0
            for _ in range(request.nrecords):
                end_lsn, length = struct.unpack_from("<QI", request.entries, at)
                text += f"+{end_lsn:x}".encode()
                at += 8 + (length + 7) // 8 * 8
            answers.append(RedoResult(RedoStatus.OK, text.ljust(8192, b"\0")))
        return answers


def make_checkpoint(next_xid: int = FIRST_XID) -> bytes:
    """A CheckPoint."""
    value = bytearray(88)
    struct.pack_into("<QIII", value, 24, next_xid, 16384, 1, 0)
    struct.pack_into("<I", value, 44, 3)
    return bytes(value)


def empty_timeline(pg_version: int = 15) -> Timeline:
    """A timeline as after a bootstrap, without relations."""
    timeline = in_memory_timeline(pg_version, START, reconstructor=Reconstructor(FakeRedo(), apply))
    rows = RowBuilder(b"")
    rows.put_image(keys.DB_DIRECTORY, START, encode_databases({}))
    rows.put_image(keys.TWOPHASE_DIRECTORY, START, encode_prepared((), pg_version))
    rows.put_image(keys.CHECKPOINT, START, checkpoint(pg_version))
    for kind in (keys.CLOG, keys.MULTIXACT_OFFSETS, keys.MULTIXACT_MEMBERS):
        rows.put_image(keys.slru_directory(kind), START, encode_segments({0}))
        rows.put_image(keys.slru_segment_size(kind, 0), START, struct.pack("<I", 1))
        rows.put_image(keys.slru_block(kind, 0, 0), START, ZERO_PAGE)
    timeline.ingest(rows.finish(), START, 0)
    return timeline


@dataclass
class Wal:
    """Collects records; ``batch()`` gives those since the last call."""

    lsn: int = START
    ends: list[int] = field(default_factory=list)
    _rows: list[tuple[int, int, int, int, int, bytes, list[Ref], int]] = field(default_factory=list)

    def add(
        self, rmid: int, info: int, main: bytes = b"", *, xid: int = 0, refs: list[Ref] | None = None, origin: int = 0
    ) -> int:
        """Append a record, maybe one that a subscription has replicated; its end LSN."""
        start, self.lsn = self.lsn, self.lsn + (24 + len(main) + 7) // 8 * 8 + 8
        self._rows.append((start, self.lsn, rmid, info, xid, main, refs or [], origin))
        self.ends.append(self.lsn)
        return self.lsn

    def touch(self, rel: int, block: int, *, init: bool = True, fork: int = 0, implied: bool = False, xid: int = 0) -> int:
        """A heap record about one block; ``implied``: also about the visibility map, without naming it."""
        refs: list[Ref] = [(1663, 5, rel, fork, block, REF_WILL_INIT if init else 0)]
        if implied:
            refs.append((1663, 5, rel, keys.VM_FORK, block // 32672, REF_IMPLIED_VM))
        return self.add(10, 0, xid=xid, refs=refs)

    def batch(self) -> WalBatch:
        """The records as the decoder would give them."""
        records = np.zeros(len(self._rows), RECORD_DTYPE)
        refs: list[tuple[int, ...]] = []
        blob = bytearray()
        for number, (start, end, rmid, info, xid, main, touched, origin) in enumerate(self._rows):
            header = b"" if not main else bytes([255, len(main)]) if len(main) < 256 else struct.pack("<BI", 254, len(main))
            header = (struct.pack("<BH", 253, origin) if origin else b"") + header
            raw = struct.pack("<IIQBBxxI", 24 + len(header + main), xid, 0, info, rmid, 0) + header + main
            row = (start, end, len(blob), len(raw), xid, 24 + len(header), len(main), len(refs), len(touched), rmid, info, 0)
            records[number] = row
            refs += [(end, number, *ref[:3], ref[4], ref[3], ref[5], index, rmid) for index, ref in enumerate(touched)]
            blob += struct.pack("<Q", end) + raw + bytes(-len(raw) % 8)
        self._rows = []
        return WalBatch(records, np.array(refs, REF_DTYPE), bytes(blob), Lsn(self.lsn))


async def ingest_all(timeline: Timeline, wal: Wal) -> None:
    """Ingest what was collected, as one batch."""
    await WalIngest(timeline).ingest(wal.batch())


async def page(timeline: Timeline, rel: int, block: int, lsn: int, fork: int = 0) -> str:
    """The text of a page as FakeRedo makes it; ``zero`` for zeros."""
    content = await timeline.get(*keys.relation_block(keys.RelTag(1663, 5, rel, fork), block), lsn)
    return content.rstrip(b"\0").decode() or "zero"


COMMIT, PREPARE, ABORT, COMMIT_PREPARED, ABORT_PREPARED, HAS_INFO = 0x00, 0x10, 0x20, 0x30, 0x40, 0x80
SHUTDOWN, ONLINE = 0x00, 0x10


def checkpoint(major=15, **fields):
    of_major = {"logical_decoding": False} if major >= 19 else {}
    return replace(CheckPoint.parse(make_checkpoint()), **of_major | fields).to_bytes()


def state_file(xid, subxids=(), origin_lsn=0):
    gid = b"a gid\0"
    header = struct.pack("<IIIIqI6i?xHQq", 0, 0, xid, 5, 0, 10, len(subxids), 0, 0, 0, 0, 0, False, len(gid), origin_lsn, 0)
    return header + gid.ljust(8, b"\0") + struct.pack(f"<{len(subxids)}I", *subxids)


def settings(*, track_commit_timestamp: bool) -> bytes:
    """XLOG_PARAMETER_CHANGE."""
    return struct.pack("<6i??", 100, 8, 10, 0, 64, 2, False, track_commit_timestamp)


def xact_main(major: int, *, commit: bool = True) -> bytes:
    """A record with everything in it."""
    main = struct.pack("<qI", 77, 0x1FF if commit else 0x1F7)
    main += struct.pack("<II", 5, 1663)  # database
    main += struct.pack("<III", 2, 11, 12)  # subtransactions
    main += struct.pack("<IIII", 1, 1663, 5, 99)  # relations
    main += struct.pack("<I", 1) + bytes(16 if major >= 18 else 12)  # dropped statistics
    if commit:
        main += struct.pack("<I", 2) + bytes(32)  # invalidations
    main += struct.pack("<I", 4242) + b"a gid\0"
    return main + struct.pack("<Qq", 0xABC, 88)  # origin, unaligned
