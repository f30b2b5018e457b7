"""What a standby starts from: the fabricated records, and the open transactions."""

from types import SimpleNamespace

import pytest

from neon_services.compute.datadir.running_xids import RUNNING_MAX, running_xids
from neon_services.ground.errors import NeonError
from neon_services.wal.framing import build_record, record_end, record_start
from neon_services.wal.standby_start import _filler, _lsn_of, _position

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
