"""The C decoder against the Python oracle and pg_waldump: on synthetic WAL, on real WAL, at any chunking."""

import itertools
import random
import re
import struct

import numpy as np
import pytest

from neon_services.ground.libraries import load_waldec
from neon_services.ground.lsn import Lsn, format_lsn
from neon_services.wal.decoder import (
    IMPLIED_BLOCK_ID,
    RECORD_DTYPE,
    REF_DTYPE,
    REF_IMPLIED_VM,
    WalBatch,
    WalDecodeError,
    WalDecoder,
)
from neon_services.wal.framing import parse_record_header
from neon_services.wal.meaning import meaning_of
from neon_services.wal.raw_record import Record
from neon_services.wal.record_kinds import STANDBY, XACT
from neon_services.wal.scanner import WalScanner
from tests.harness import seeds
from tests.support.wal_end import find_end_of_wal
from tests.support.wal_oracle import OracleDecoder
from tests.support.wal_oracle_record import LONG_RECORD
from tests.unit.wal.stock_postgres import RealWal
from tests.unit.wal.wal_builder import MAJOR, SMALL_SEGMENT, WalBuilder, random_chunks, random_wal

REF_IN_DUMP = re.compile(r"rel (\d+)/(\d+)/(\d+)(?: fork (\w+))? blk (\d+)")
RECORD_IN_DUMP = re.compile(
    r"len \(rec/tot\):\s*(\d+)/\s*(\d+), tx:\s*(\d+), lsn: ([0-9A-F]+)/([0-9A-F]+), prev ([0-9A-F]+)/([0-9A-F]+)"
)
FORKS = {None: 0, "main": 0, "fsm": 1, "vm": 2, "init": 3}


def join(batches: list[WalBatch]) -> WalBatch:
    """One batch out of many: indexes and offsets made relative to the whole."""
    records, refs = [], []
    count = ref_count = size = 0
    for batch in batches:
        rows, ref_rows = batch.records.copy(), batch.refs.copy()
        rows["blob_off"] += size
        rows["first_ref"] += ref_count
        ref_rows["rec"] += count
        count += len(rows)
        ref_count += len(ref_rows)
        records.append(rows)
        refs.append(ref_rows)
        size += len(batch.blob)
    empty = WalBatch(np.empty(0, RECORD_DTYPE), np.empty(0, REF_DTYPE), b"", Lsn(0))
    records, refs = records or [empty.records], refs or [empty.refs]
    blob = b"".join(batch.blob for batch in batches)
    return WalBatch(np.concatenate(records), np.concatenate(refs), blob, batches[-1].next_lsn)


def assert_same(left: WalBatch, right: WalBatch) -> None:
    """Equal in every field."""
    assert left.records.dtype == right.records.dtype and left.refs.dtype == right.refs.dtype
    assert np.array_equal(left.records, right.records)
    assert np.array_equal(left.refs, right.refs)
    assert left.blob == right.blob
    assert left.next_lsn == right.next_lsn


def test_row_layout_is_the_one_documented() -> None:
    assert RECORD_DTYPE.itemsize == 48 and REF_DTYPE.itemsize == 32


def test_crc_table_agrees_with_the_instruction() -> None:
    library = load_waldec(MAJOR)
    library.crc32c_init()
    for size in (0, 1, 7, 8, 9, 1000):
        data = random.Random(size).randbytes(size)
        answers = {
            function(0xFFFFFFFF, data, size) & 0xFFFFFFFF
            for function in (library.crc32c_extend, library.crc32c_extend_by_table)
        }
        assert len(answers) == 1


def test_pieces_decode_like_one_chunk_and_stop_at_damage() -> None:
    rng = random.Random(1)
    wal = random_wal(rng, 50)

    def decode(*pieces: bytes) -> tuple:
        batch = WalDecoder(wal.start, MAJOR, segment_size=SMALL_SEGMENT).feed(*pieces)
        return batch.blob, batch.records["end_lsn"].tolist(), batch.next_lsn

    first, *others = (bytes(chunk) for chunk in random_chunks(rng, wal.data))
    assert len(others) > 1 and decode(first, b"", *others) == decode(bytes(wal.data))
    with pytest.raises(WalDecodeError):
        decode(first, b"\xff" * 9000, b"")


def test_blank_headers_lose_nothing_else_and_the_wal_is_still_validated() -> None:
    wal = random_wal(random.Random(2), 200)
    whole, blank = (
        WalDecoder(wal.start, MAJOR, segment_size=SMALL_SEGMENT, blank_headers=x).feed(wal.data) for x in (False, True)
    )
    expected = bytearray(whole.blob)
    for at in (whole.records["blob_off"] + 8).tolist():
        expected[at + 8 : at + 16], expected[at + 20 : at + 24] = bytes(8), bytes(4)
    assert blank.blob == expected != whole.blob
    assert (blank.records == whole.records).all() and (blank.refs == whole.refs).all()

    for field in (8, 20):
        spoilt = bytearray(wal.data)
        spoilt[next(int(lsn) for lsn in whole.records["start_lsn"][1:] if lsn % 8192 < 8000) - wal.start + field] ^= 1
        with pytest.raises(WalDecodeError):
            WalDecoder(wal.start, MAJOR, segment_size=SMALL_SEGMENT, blank_headers=True).feed(spoilt)


@pytest.mark.parametrize("seed", range(5))
def test_synthetic_wal_at_any_chunking(seed: int) -> None:
    print("seed", seed)
    rng = random.Random(seed)
    wal = random_wal(rng, 50)
    decoder = WalDecoder(wal.start, MAJOR, segment_size=SMALL_SEGMENT)
    oracle = OracleDecoder(wal.start, MAJOR, segment_size=SMALL_SEGMENT)
    batches = []
    for chunk in random_chunks(rng, wal.data):
        batch = decoder.feed(rng.choice((bytes, memoryview, bytearray))(chunk))
        assert_same(batch, oracle.feed(chunk))
        assert decoder.position == oracle.position
        batches.append(batch)
    whole = join(batches)
    assert whole.records["start_lsn"].tolist() == wal.starts
    assert whole.records["end_lsn"].tolist() == wal.ends
    assert whole.next_lsn == wal.end == decoder.next_lsn
    for row, record in zip(whole.records, wal.records, strict=True):
        entry = whole.blob[row["blob_off"] :]
        assert entry[:8] == struct.pack("<Q", row["end_lsn"]) and entry[8 : 8 + len(record)] == record
        prev = parse_record_header(record).prev
        assert struct.unpack_from("<Q", entry, 16)[0] == prev
        assert row["tot_len"] == len(record) and row["xid"] == 7
    decoder.close()
    decoder.close()
    with pytest.raises(ValueError, match="closed"):
        decoder.feed(b"")


MEGABYTES = 8 << 20
LEFT_OF_LONG_MESSAGE = (
    24 + 5 + 24
)  # the headers of the record and of its main data, and what a message has in front of its text
SUBXACTS, RELATIONS = struct.pack("<3I", 2, 701, 702), struct.pack("<4I", 1, 1663, 5, 16390)


def list_of_invalidations() -> bytes:
    return struct.pack("<I", MEGABYTES // 16) + bytes(MEGABYTES)


def test_what_nobody_reads_of_a_long_record_is_not_kept() -> None:
    """Any session may write a logical message of 1 GB; lists of invalidations grow with a transaction."""
    message = struct.pack("<IIQQ", 5, 0, 2, MEGABYTES) + b"x\0" + bytes(MEGABYTES)
    long_prefix = struct.pack("<IIQQ", 5, 0, MEGABYTES, 2) + bytes(MEGABYTES) + b"xx"
    of_ours = struct.pack("<IIQQ", 0, 0, 2, 70_000) + b"x\0" + bytes(70_000)
    details = struct.pack("<qIII", 12, 1 | 2 | 4 | 8 | 32, 5, 1663) + SUBXACTS + RELATIONS
    origin = struct.pack("<Qq", 0xAABB, 13)
    commit = details + list_of_invalidations() + origin
    wal = WalBuilder()
    wal.append(message)
    wal.append(long_prefix)
    wal.append(list_of_invalidations(), rmid=XACT, info=0x60)
    wal.append(struct.pack("<III", 5, 1663, 0) + list_of_invalidations(), rmid=STANDBY, info=0x20)
    wal.append(commit, rmid=XACT, info=0x80)
    wal.append(of_ours)
    wal.append(b"behind them")
    decoder, oracle = (
        WalDecoder(wal.start, MAJOR, segment_size=SMALL_SEGMENT),
        OracleDecoder(wal.start, MAJOR, segment_size=SMALL_SEGMENT),
    )
    batches = []
    for chunk in random_chunks(random.Random(1), wal.data):
        batches.append(decoder.feed(chunk))
        assert_same(batches[-1], oracle.feed(chunk))
    batch = join(batches)
    assert batch.records["end_lsn"].tolist() == wal.ends
    assert len(batch.blob) < 80_000
    records = [Record.of(batch, row, MAJOR) for row in range(len(batch.records))]
    assert records[0].main == struct.pack("<IIQQ", 5, 0, 0, 0) and records[-2].main == of_ours
    assert meaning_of(records[4]) == meaning_of(records[4]._replace(main=commit))
    assert all(parse_record_header(record.raw).tot_len == len(record.raw) for record in records)


def test_error_names_the_lsn_and_where_decoding_was() -> None:
    wal = WalBuilder()
    wal.append(b"good")
    good = wal.append(b"good too")
    wal.append(b"bad")
    data = bytearray(wal.data)
    data[good - wal.start + 27] ^= 1
    for make in (WalDecoder, OracleDecoder):
        decoder = make(wal.start, MAJOR, segment_size=SMALL_SEGMENT)
        decoder.feed(data[: good - wal.start])
        with pytest.raises(WalDecodeError, match=f"CRC of the record at {format_lsn(good)}"):
            decoder.feed(bytes(data[good - wal.start :]))
        assert decoder.next_lsn == good
        unchecked = make(wal.start, MAJOR, segment_size=SMALL_SEGMENT, verify_crc=False)
        assert len(unchecked.feed(data).records) == 3


def test_wal_of_another_major_is_refused() -> None:
    wal = WalBuilder(pg_major=15 if MAJOR == 17 else 17)
    wal.append(b"x")
    for make in (WalDecoder, OracleDecoder):
        with pytest.raises(WalDecodeError, match="another Postgres major"):
            make(wal.start, MAJOR, segment_size=SMALL_SEGMENT).feed(wal.data)


def record_body(*parts: bytes) -> bytes:
    """The bytes between a record's header and its end."""
    return b"".join(parts)


BLOCK = struct.pack("<BBH", 0, 0, 0) + struct.pack("<IIII", 1663, 5, 16384, 9)
MALFORMED = {
    "unknown block id": b"\x21" + bytes(9),
    "block ids out of order": BLOCK + BLOCK + b"\xff\x01x",
    "the first block refers to the relation of the one before": struct.pack("<BBHI", 0, 0x80, 0, 1) + b"\xff\x01x",
    "truncated block header": b"\x00\x00",
    "truncated image header": struct.pack("<BBH", 0, 0x10, 0) + b"\x01",
    "truncated main data header": b"\xfe\x01\x02",
    "truncated replication origin": b"\xfd\x01",
    "truncated top-level transaction id": b"\xfc\x01\x02",
    "lengths in the headers do not add up": b"\xff\x09only",
}


@pytest.mark.parametrize("problem", MALFORMED)
def test_malformed_record_with_a_right_crc(problem: str) -> None:
    import crc32c

    body = MALFORMED[problem]
    head = struct.pack("<IIQBB2x", 24 + len(body), 0, 0, 0, 10)
    record = head + struct.pack("<I", crc32c.crc32c(head, crc32c.crc32c(body))) + body
    wal = WalBuilder()
    lsn = wal.append(b"before")
    data = wal.data + record + bytes(8)
    for make in (WalDecoder, OracleDecoder):
        with pytest.raises(WalDecodeError, match=f"{problem} at {format_lsn(lsn)}"):
            make(wal.start, MAJOR, segment_size=SMALL_SEGMENT).feed(data)


@pytest.mark.long
@pytest.mark.postgres
def test_real_wal_equals_the_oracle_at_any_chunking(real_wal: RealWal) -> None:
    seed = seeds.current()
    print("seed", seed)
    rng = random.Random(seed)
    end = wal_end(real_wal)
    used = real_wal.data[: end - real_wal.start_lsn]
    one = WalDecoder(real_wal.start_lsn, MAJOR).feed(used)
    assert_same(one, OracleDecoder(real_wal.start_lsn, MAJOR).feed(used))
    decoder, scanner, at = WalDecoder(real_wal.start_lsn, MAJOR), WalScanner(real_wal.start_lsn), 0
    batches, ends = [], one.records["end_lsn"].copy()
    chunks = itertools.chain.from_iterable(random_chunks(rng, used[i : i + (1 << 20)]) for i in range(0, len(used), 1 << 20))
    for chunk in chunks:
        batches.append(decoder.feed(chunk))
        scanner.feed(chunk)
        at += len(chunk)
        assert scanner.position == decoder.position == real_wal.start_lsn + at
        published = int(np.searchsorted(ends, scanner.position, "right"))
        assert scanner.record_end_lsn == (ends[published - 1] if published else real_wal.start_lsn)
    assert_same(join(batches), one)
    assert one.next_lsn == end == scanner.record_end_lsn
    implied = one.refs[one.refs["flags"] == REF_IMPLIED_VM]
    assert len(implied) and (implied["block_id"] == IMPLIED_BLOCK_ID).all(), "the workload clears visibility map bits"


def wal_end(wal: RealWal) -> Lsn:
    """The end of the WAL in the files of the stopped server."""

    def read(lsn: Lsn, n: int) -> bytes:
        return wal.data[lsn - wal.start_lsn : lsn - wal.start_lsn + n]

    return find_end_of_wal(read, wal.start_lsn)


@pytest.mark.long
@pytest.mark.postgres
def test_pg_waldump_agrees(real_wal: RealWal) -> None:
    end = wal_end(real_wal)
    batch = WalDecoder(real_wal.start_lsn, MAJOR).feed(real_wal.data[: end - real_wal.start_lsn])
    server = real_wal.server
    dump = server.run(
        "pg_waldump", "-p", server.data / "pg_wal", "-s", format_lsn(int(batch.records["start_lsn"][0])), check=False
    )
    lines = [(RECORD_IN_DUMP.search(line), line) for line in dump.splitlines()]
    dumped = [(match, line) for match, line in lines if match]
    assert len(dumped) == len(batch.records) > 10000
    records = batch.records[["start_lsn", "tot_len", "xid", "blob_off", "first_ref", "nref"]].tolist()
    refs = batch.refs[["spc", "db", "rel", "fork", "blk", "block_id"]].tolist()
    for (match, line), (start, length, xid, offset, first, count) in zip(dumped, records, strict=True):
        assert int(match[4], 16) << 32 | int(match[5], 16) == start, line
        dumped_length = int(match[2])
        if "LogicalMessage" in line and dumped_length > LONG_RECORD:
            dumped_length = LEFT_OF_LONG_MESSAGE
        assert (dumped_length, int(match[3])) == (length, xid), line[:500]
        prev = struct.unpack_from("<Q", batch.blob, offset + 16)[0]
        assert int(match[6], 16) << 32 | int(match[7], 16) == prev, line
        ours = [ref[:5] for ref in refs[first : first + count] if ref[5] != IMPLIED_BLOCK_ID]
        blocks = line.split("blkref", 1)[1] if "blkref" in line else ""
        theirs = [(int(a), int(b), int(c), FORKS[fork or None], int(e)) for a, b, c, fork, e in REF_IN_DUMP.findall(blocks)]
        assert ours == theirs, line


@pytest.mark.postgres
def test_end_of_wal_is_the_end_of_the_shutdown_checkpoint(real_wal: RealWal) -> None:
    from neon_services.wal.control_data import CheckPoint, ControlFile

    control = ControlFile.parse((real_wal.server.data / "global" / "pg_control").read_bytes())
    end = wal_end(real_wal)
    batch = WalDecoder(control.checkpoint_lsn, MAJOR).feed(
        real_wal.data[control.checkpoint_lsn - real_wal.start_lsn : end - real_wal.start_lsn]
    )
    assert len(batch.records) == 1 and batch.next_lsn == end
    row = batch.records[0]
    main = int(row["blob_off"]) + 8 + int(row["main_off"])
    assert CheckPoint.parse(batch.blob[main : main + int(row["main_len"])]) == control.checkpoint
