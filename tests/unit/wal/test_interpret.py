"""Interpreting WAL, piece by piece: columns against the plain codec, map bits, images."""

import random
import struct
from typing import Any

import numpy as np
import pytest

from neon_services.ground.errors import CorruptionError
from neon_services.ground.lsn import Lsn
from neon_services.protocols import interpreted_metadata as md
from neon_services.protocols.interpreted_metadata import pack_metadata, parse_metadata
from neon_services.protocols.interpreted_options import BINCODE, PROTOBUF
from neon_services.protocols.page_keys import HEAP_BLOCKS_PER_VM_PAGE, PAGE_SIZE, VM_FORK, RelTag, block_keys
from neon_services.protocols.sharding import ShardIdentity
from neon_services.wal.block_images import applied_images
from neon_services.wal.interpret import InterpretedBatch, Values, interpret
from neon_services.wal.interpret_visibility import cleared_bits
from neon_services.wal.interpreted_encoding import encode_batch
from neon_services.wal.record_kinds import HEAP, HEAP2, NEON, TABLESPACE, are_database_copies
from neon_services.wal.records import RECORD_DTYPE
from tests.harness import seeds
from tests.support.interpreted_codec import InterpretedRecord, InterpretedRecords, InterpretedValue, decode, encode
from tests.support.wal_oracle import OracleDecoder
from tests.unit.wal.wal_builder import MAJOR, WalBuilder

SHARDS = [ShardIdentity(0, 0, 0), ShardIdentity(0, 1, 1), *(ShardIdentity(number, 3, 2) for number in range(3))]


def random_batch(rng: random.Random) -> InterpretedBatch:
    """Columns as nothing would make them: small and huge numbers, records with many blocks, one or none."""
    count = rng.choice((0, 1, 2, 7, 40))
    lsn, ends = rng.choice((8, 0x1000028, (1 << 63) + 8)), []
    for _ in range(count):
        lsn += rng.choice((8, 56, 1 << 20))
        ends.append(lsn)
    owner = sorted(rng.randrange(count) for _ in range(rng.choice((0, 3, 50)))) if count else []
    data = rng.randbytes(20_000)
    numbers = len(owner)

    def column(dtype: type, *choices: int) -> np.ndarray:
        return np.array([rng.choice(choices) for _ in range(numbers)], dtype)

    rel, fork = column(np.uint32, 1, 0xFF_FFFF, 0x100_0000, 0xFFFF_FFFF), column(np.uint8, 0, 1, 2, 3)
    block = column(np.uint32, 0, 1, 200, 0xFFFF_FFFE)
    spc, db = column(np.uint32, 0, 1663), column(np.uint32, 0, 5)
    hi, lo = block_keys(spc, db, rel, fork, block)
    if numbers:
        hi[0] = lo[0] = 0  # a number that protobuf leaves out
    is_image = column(bool, 0, 0, 1)
    length = np.where(is_image, PAGE_SIZE, column(np.int64, 24, 130, 8000))
    metadata = np.array([rng.choice((-1, -1, 0, 9, 400)) for _ in range(count)], np.int64)
    vm = RelTag(1663, 5, 5, VM_FORK)  # of three shards one has its first page, another one the fifth
    cleared = [md.ClearVmBits(3, None, vm, 3), md.ClearVmBits(3, 4 * HEAP_BLOCKS_PER_VM_PAGE, vm, 3)]
    special = rng.sample(range(count), min(count, 4))
    records = [parseable(rng, size) for size in metadata.tolist()]
    offsets, length_of = [], []
    for packed in records:
        offsets.append(len(data))
        length_of.append(-1 if packed is None else len(packed))
        data += packed or b""
    clears = tuple((row, what, pack_metadata(what)) for row, what in zip(special[:2], cleared, strict=False))
    files = tuple((row, pack_metadata(md.LogicalMessagePut("a", b"b"))) for row in special[2:])
    for row, *_ in (*clears, *files):
        length_of[row] = -1
    return InterpretedBatch(
        start_lsn=Lsn(lsn - (1 << 27) if lsn > 1 << 28 else 0),
        next_lsn=Lsn(lsn),
        end_lsn=np.array(ends, np.uint64),
        xid=np.array([rng.choice((0, 1, 700, 0xFFFF_FFFF)) for _ in range(count)], np.uint32),
        flush_uncommitted=np.array([rng.random() < 0.1 for _ in range(count)], bool),
        values=Values(
            np.array(owner, np.int64), hi, lo, rel, fork, block, column(bool, 0, 1) | is_image, is_image,
            column(np.int64, 0, 1, 10_000), length,
        ),
        metadata_offset=np.array(offsets, np.int64),
        metadata_length=np.array(length_of, np.int64),
        data=data,
        clears=clears,
        for_shard_zero=files,
        left_out_tablespaces=frozenset(),
    )  # fmt: skip


def parseable(rng: random.Random, size: int) -> bytes | None:
    return None if size < 0 else pack_metadata(md.Prepare(rng.randrange(1 << 32), rng.randbytes(size)))


def expected_records(batch: InterpretedBatch, shard: ShardIdentity) -> InterpretedRecords:
    """The same, one record after another."""
    values = batch.values
    local = shard.holds_blocks(values.rel, values.fork, values.block)
    found = []
    for row, end in enumerate(batch.end_lsn.tolist()):
        own = []
        for number in np.flatnonzero(values.record == row).tolist():
            key = int(values.hi[number]) << 64 | int(values.lo[number])
            if local[number]:
                body = batch.data[values.offset[number] : values.offset[number] + values.length[number]]
                will_init = bool(values.will_init[number])
                if values.is_image[number]:
                    header = struct.pack(">IQ", 0, len(body))
                else:
                    header = struct.pack(">IIBQ", 1, 0, will_init, len(body))
                own.append(InterpretedValue(key, end, header + body, will_init))
            elif shard.number == 0:
                own.append(InterpretedValue(key, end, None))
        metadata, size, offset = None, int(batch.metadata_length[row]), int(batch.metadata_offset[row])
        if size >= 0:
            metadata = parse_metadata(batch.data[offset : offset + size])
        for at, what, _ in batch.clears:
            if at == row:
                metadata = clears_on(what, shard)
        for at, packed in batch.for_shard_zero:
            if at == row and shard.number == 0:
                metadata = parse_metadata(packed)
        flush = bool(batch.flush_uncommitted[row])
        if shard.number == 0 or own or metadata is not None or flush:
            found.append(InterpretedRecord(end, int(batch.xid[row]), tuple(own), metadata, flush))
    return InterpretedRecords(tuple(found), batch.next_lsn, batch.start_lsn)


def clears_on(what: Any, shard: ShardIdentity) -> Any:
    def mine(heap_block: int | None) -> int | None:
        if heap_block is None:
            return None
        page = np.array([heap_block // HEAP_BLOCKS_PER_VM_PAGE], np.uint32)
        held = shard.holds_blocks(np.array([what.vm_rel.rel], np.uint32), np.array([VM_FORK], np.uint8), page)[0]
        return heap_block if held else None

    kept = what._replace(new_heap_block=mine(what.new_heap_block), old_heap_block=mine(what.old_heap_block))
    return None if kept.new_heap_block is None and kept.old_heap_block is None else kept


@pytest.mark.long
def test_columns_are_written_as_the_codec_writes_records() -> None:
    seed = seeds.current()
    print(f"seed {seed}")
    rng = random.Random(seed)
    sizes = set()
    for _ in range(80):
        batch = random_batch(rng)
        for shard in SHARDS:
            expected = expected_records(batch, shard)
            sizes.add(len(expected.records))
            for payload_format in (PROTOBUF, BINCODE):
                payload = bytes(encode_batch(batch, shard, payload_format, None))
                assert payload == encode(expected, payload_format)
            compressed = bytes(encode_batch(batch, shard, BINCODE, 1))
            assert decode(compressed, BINCODE, compressed=True) == expected
    assert 0 in sizes and max(sizes) == 40


def test_all_records_of_decoded_wal_have_their_end() -> None:
    """With the decoder in Python, so that it needs no library; switches of segments included."""
    rng, wal = random.Random(3), WalBuilder()
    for number in range(300):
        if number % 60 == 59:
            wal.switch()
        else:
            wal.append(rng.randbytes(rng.choice((1, 30, 300, 20_000))), rmid=TABLESPACE)
    batch = OracleDecoder(wal.start, MAJOR, segment_size=wal.segment_size).feed(wal.data)
    interpreted = interpret(batch, wal.start, MAJOR)
    assert interpreted.end_lsn.tolist() == wal.ends
    records = decode(bytes(encode_batch(interpreted, SHARDS[0], BINCODE, None)), BINCODE, compressed=False)
    assert [record.next_record_lsn for record in records.records] == wal.ends
    raws = [record.metadata.info for record in records.records if isinstance(record.metadata, md.XlogRaw)]
    assert raws == [0x40] * len(wal.switches) and raws
    assert (records.raw_wal_start_lsn, records.next_record_lsn) == (wal.start, wal.end)


def test_what_copies_a_database() -> None:
    records = np.zeros(5, RECORD_DTYPE)
    records["rmid"], records["info"] = (4, 4, 4, 4, 3), (0x00, 0x01, 0x10, 0x20, 0x00)
    assert are_database_copies(records).tolist() == [True, True, False, False, False]


# --- visibility maps ------------------------------------------------------------------------------------------------

FAR = 5 * HEAP_BLOCKS_PER_VM_PAGE
FLAGS_AT_7 = bytes(7)


@pytest.mark.parametrize(
    ("rmid", "info", "main", "blocks", "new", "old", "flags"),
    [
        (HEAP, 0x00, b"\1\0\1", [(0, 0, 9)], 9, None, 3),
        (HEAP, 0x80, b"\1\0\1", [(0, 0, 9)], 9, None, 3),  # with INIT_PAGE
        (HEAP, 0x10, FLAGS_AT_7 + b"\1", [(0, 0, 9)], 9, None, 3),
        (HEAP, 0x20, FLAGS_AT_7 + b"\1", [(0, 0, 9), (1, 0, FAR)], None, FAR, 3),
        (HEAP, 0x20, FLAGS_AT_7 + b"\2", [(0, 0, 9), (1, 0, FAR)], 9, None, 3),
        (HEAP, 0x20, FLAGS_AT_7 + b"\3", [(0, 0, 9), (1, 0, FAR)], 9, FAR, 3),
        (HEAP, 0x40, FLAGS_AT_7 + b"\1", [(0, 0, 9)], None, 9, 3),
        (HEAP, 0x60, FLAGS_AT_7 + b"\1", [(0, 0, 9)], None, 9, 2),
        (HEAP2, 0x50, b"\1\0\2\0", [(0, 0, 9)], 9, None, 3),
        (HEAP2, 0x60, FLAGS_AT_7 + b"\1", [(0, 0, 9)], None, 9, 2),
        (NEON, 0x30, FLAGS_AT_7 + b"\3", [(0, 0, 9), (1, 0, FAR)], 9, FAR, 3),
        (NEON, 0x40, bytes(11) + b"\1", [(0, 0, 9)], None, 9, 2),
        (NEON, 0x50, b"\1", [(0, 0, 9)], 9, None, 3),
        # map pages that the record names are no business of ours
        (HEAP, 0x20, FLAGS_AT_7 + b"\3", [(0, 0, 9), (1, 0, FAR), (2, 2, 0)], None, FAR, 3),
        (HEAP, 0x20, FLAGS_AT_7 + b"\3", [(0, 0, 9), (1, 0, FAR), (3, 2, 5)], 9, None, 3),
    ],
)
def test_cleared_bits(
    rmid: int, info: int, main: bytes, blocks: list[tuple[int, int, int]], new: int | None, old: int | None, flags: int
) -> None:
    found = cleared_bits(rmid, info, main, (1663, 5, 16384), blocks)
    assert found == (new, old, RelTag(1663, 5, 16384, VM_FORK), flags)
    assert type(found) is (md.NeonClearVmBits if rmid == NEON else md.ClearVmBits)
    assert cleared_bits(rmid, info, main[:-1] + b"\0" if rmid != HEAP2 or info != 0x50 else bytes(4), (1, 2, 3), blocks) is None


def test_nothing_is_cleared() -> None:
    for rmid, info, main, blocks in (
        (HEAP, 0x30, FLAGS_AT_7 + b"\1", [(0, 0, 9)]),  # an operation that touches no map
        (HEAP2, 0x40, b"\1\1\1\1", [(0, 2, 0)]),  # VISIBLE names the map
        (HEAP, 0x00, b"\1\0", [(0, 0, 9)]),  # too short
        (HEAP, 0x00, b"\1\0\1", []),
        (HEAP, 0x20, FLAGS_AT_7 + b"\3", [(0, 0, 9), (1, 0, FAR), (2, 2, 0), (3, 2, 5)]),
    ):
        assert cleared_bits(rmid, info, main, (1663, 5, 16384), blocks) is None


# --- images ---------------------------------------------------------------------------------------------------------


def image_record(*blocks: tuple[int, bytes, int, int, bytes], same: bool = False, main: bytes = b"") -> bytes:
    """A record of (id, image, hole's offset, image info, data) blocks; ``same``: all but the first are of one relation."""
    headers, bodies = b"", b""
    for number, (block_id, image, hole_offset, info, data) in enumerate(blocks):
        again = same and number > 0
        headers += struct.pack("<BBH", block_id, 0x10 | (0x80 if again else 0), len(data))
        headers += struct.pack("<HHB", len(image), hole_offset, info) + (b"\0\1" if info & 0x1C and info & 1 else b"")
        headers += b"" if again else struct.pack("<III", 1663, 5, 16384)
        headers += struct.pack("<I", number)
        bodies += image + data
    if main:
        headers += struct.pack("<BI", 254, len(main)) if len(main) > 255 else bytes([255, len(main)])
    return bytes(24) + headers + bodies + main


PAGE = random.Random(5).randbytes(14) + b"\x80\x1f" + random.Random(6).randbytes(PAGE_SIZE - 16)


def with_lsn(page: bytes, lsn: int) -> bytes:
    return struct.pack("<II", lsn >> 32, lsn & 0xFFFF_FFFF) + page[8:]


def test_images_become_pages() -> None:
    end, holey = 0x5_0000_0028, PAGE[:40] + PAGE[8000:]
    for main in (b"", b"m" * 9, b"m" * 300):
        record = image_record(
            (0, PAGE, 0, 2, b""), (1, holey, 40, 3, b"data"), (2, PAGE[:100], 0, 2 | 4, b""), (3, b"", 0, 2, b""),
            (4, PAGE, 0, 0, b"d"), (32, bytes(PAGE_SIZE), 0, 2, b""), same=len(main) == 9, main=main,
        )  # fmt: skip
        pages = applied_images(record, end)
        assert set(pages) == {0, 1, 32}, "compressed, empty and not applied ones are left out"
        assert pages[0] == with_lsn(PAGE, end)
        assert pages[1] == with_lsn(PAGE[:40] + bytes(8000 - 40) + PAGE[8000:], end)
        assert pages[32] == bytes(PAGE_SIZE), "a page that was never initialised keeps no LSN"
    assert applied_images(bytes(24) + b"\xfd\1\2" + b"\xfc\1\2\3\4" + image_record((0, PAGE, 0, 2, b""))[24:], end)


def test_damaged_images_are_refused() -> None:
    record = image_record((0, PAGE, 0, 2, b""), (1, PAGE[:40] + PAGE[8000:], 40, 3, b"data"))
    for cut in range(25, len(record) - 4, 97):
        with pytest.raises(CorruptionError, match="0/28"):
            applied_images(record[:cut], 0x28)
    for image, hole_offset, info in ((PAGE[:-1], 0, 2), (PAGE[:40], 41, 3), (PAGE + b"x", 0, 2)):
        with pytest.raises(CorruptionError, match="0/28"):
            applied_images(image_record((0, image, hole_offset, info, b"")), 0x28)
