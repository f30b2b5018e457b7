"""Large statistics files come back as Postgres wrote them; a corrupt one never comes back whole."""

import gzip
import random

import pytest

from neon_services.protocols.packed_statistics import STATISTICS_MAX_BYTES, pack, unpack

PATH = "pg_stat/pgstat.stat"


def statistics(size):
    return (random.Random(1).randbytes(20).ljust(200, b"\0") * (size // 200 + 1))[:size]


@pytest.mark.parametrize("size", [0, 1000, (256 << 10) - 1, 256 << 10, 1_000_001, 20 << 20])
def test_a_file_comes_back_and_only_a_large_one_is_packed(size):
    stored = pack(PATH, statistics(size))
    assert len(stored) < size / 10 if size >= 256 << 10 else stored == statistics(size)
    assert b"".join(unpack(PATH, stored)) == statistics(size)


def test_a_large_file_of_an_earlier_release_is_left_as_it_is():
    assert list(unpack(PATH, statistics(1 << 20))) == [statistics(1 << 20)]


@pytest.mark.parametrize("path", ["autoprewarm.blocks", "pg_replslot/slot/state"])
def test_other_files_are_never_packed_or_unpacked(path):
    assert pack(path, statistics(1 << 20)) == statistics(1 << 20)
    assert list(unpack(path, packed := gzip.compress(b"x"))) == [packed]


@pytest.mark.parametrize("size", [1 << 20, 1_000_001])
@pytest.mark.parametrize("spoil", [lambda stored: stored[: len(stored) // 2], lambda stored: stored[:-8] + bytes(8)])
def test_a_corrupt_file_ends_early(size, spoil, caplog):
    assert len(b"".join(unpack(PATH, spoil(pack(PATH, statistics(size)))))) < size
    assert f"cannot unpack {PATH}" in caplog.text


def test_unpacking_is_bounded(caplog):
    assert sum(map(len, unpack(PATH, gzip.compress(bytes(STATISTICS_MAX_BYTES * 5 // 4), 1)))) < 1.01 * STATISTICS_MAX_BYTES
    assert "more than 128 MiB" in caplog.text
