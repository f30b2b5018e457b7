"""What a standby starts from: the fabricated records, and the open transactions."""

from types import SimpleNamespace

import numpy as np
import pytest

from neon_services.compute.datadir.running_xids import RUNNING_MAX, running_at_start, running_xids
from neon_services.ground.errors import NeonError
from neon_services.protocols.open_transactions import ENTRY, OpenTransactions
from neon_services.wal.framing import build_record, record_end, record_start
from neon_services.wal.standby_start import _filler, _lsn_of, _position
from tests.unit.pageserver.ingest.wal_builder import state_file

SEGMENT = 1 << 24


@pytest.mark.parametrize("boundary", [2 * SEGMENT, 2 * SEGMENT + 8192, 3 * SEGMENT - 8192])
def test_the_filler_has_the_place_of_the_last_record_at_every_boundary(boundary):
    for before in range(0, 320, 8):
        start = record_start(boundary - before)
        assert _lsn_of(_position(start, SEGMENT), SEGMENT) == start
        for length in (*range(24, 330, 8), 8168, 20000):
            end = record_end(start, length)
            assert record_end(start, len(build_record(0, 0x20, _filler(start, end, SEGMENT), prev_lsn=0))) == end


def test_open_transactions_across_the_wraparound(tmp_path):
    (tmp_path / "0FFF").write_bytes(bytes([0b01010101]) * (262144 - 1) + bytes([0b00_10_11_01]))
    (tmp_path / "0000").write_bytes(bytes([0b01_000000, 0b01_01_00_10]))
    checkpoint = SimpleNamespace(next_full_xid=(1 << 32) + 10, oldest_active_xid=0xFFFF_FF00, oldest_xid=0xF000_0000)
    assert running_xids(tmp_path, checkpoint) == [0xFFFF_FFFD, 0xFFFF_FFFF, 5, 8, 9]


def test_too_many_open_transactions_are_refused(tmp_path):
    with pytest.raises(NeonError, match="more than 4000"):
        running_xids(tmp_path, SimpleNamespace(next_full_xid=RUNNING_MAX + 10, oldest_active_xid=3, oldest_xid=3))


def control(next_full_xid, oldest_active_xid):
    checkpoint = SimpleNamespace(next_full_xid=next_full_xid, oldest_active_xid=oldest_active_xid, oldest_xid=0)
    return SimpleNamespace(checkpoint=checkpoint, max_connections=10, max_worker_processes=8, max_prepared_xacts=2)


def test_a_crash_ends_all_but_prepared_transactions_and_subtransactions_need_no_room(tmp_path):
    (tmp_path / "0000").write_bytes(bytes(2500) + bytes([0b00_00_10_01]))  # 10000 has committed, 10001 aborted
    entries = [(100, 5, 1), (102, 5, 2), (103, 5, 3), (10000, 5, 4), (9000, 5, 5), (103, 104, 0)]
    entries += [(9000, subxid, 0) for subxid in range(10001, 20000)]
    known = OpenTransactions.decode(OpenTransactions(9000, np.array(entries, ENTRY)).encode())
    running = running_at_start(tmp_path, control(20002, 100), known, [state_file(100, [102])])
    assert running.xids == [100, *range(9000, 10000), 20000, 20001]
    assert {top: xids.tolist() for top, xids in running.subxids.items()} == {100: [102], 9000: list(range(10002, 20000))}
    assert running.locks == [(100, 5, 1), (102, 5, 2), (9000, 5, 5)]
    assert running.latest_completed == 10001


def test_the_latest_completed_transaction_lies_before_the_wraparound(tmp_path):
    running = running_at_start(tmp_path, control((1 << 32) + 5, 0xFFFF_FFFF), OpenTransactions(), [])
    assert (running.xids, running.latest_completed) == ([0xFFFF_FFFF, 3, 4], 0xFFFF_FFFE)
