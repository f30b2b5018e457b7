"""WAL that we write is read again as what was put into it."""

import dataclasses
import random
import struct
from collections.abc import Iterator

import pytest

from neon_services.ground.lsn import Lsn
from neon_services.protocols.aux_files import CLEAN_STOP, message_path
from neon_services.protocols.page_keys import PAGE_SIZE, RelTag
from neon_services.wal.block_images import applied_images
from neon_services.wal.decoder import WalDecoder
from neon_services.wal.records import WalBatch
from neon_services.wal.writer import WalWriter
from tests.unit.wal.control_file import CONTROL
from tests.unit.wal.wal_builder import MAJOR

SEGMENT = 16 << 20
TAG = RelTag(1663, 5, 16400, 1)


def page(hole: slice) -> bytes:
    content = bytearray(random.Random(hole.start).randbytes(PAGE_SIZE))
    content[hole] = bytes(len(content[hole]))
    return bytes(content)


PAGES = [page(slice(*hole)) for hole in ((0, 0), (1000, 1010), (24, 25), (24, 8000), (500, PAGE_SIZE), (0, PAGE_SIZE))]


def entries(batch: WalBatch) -> Iterator[tuple[int, bytes]]:
    """(end, record) one by one."""
    at, blob = 0, bytes(batch.blob)
    while at < len(blob):
        end_lsn, length = struct.unpack_from("<QI", blob, at)
        yield end_lsn, blob[at + 8 : at + 8 + length]
        at += 8 + (length + 7) // 8 * 8


@pytest.mark.parametrize("checkpoint_at", [40, 8192 - 8, 8192 * 3 - 120, SEGMENT - 8192 * 3, SEGMENT - 120, SEGMENT - 8])
def test_what_is_written_is_read(checkpoint_at: int) -> None:
    """In pieces that continue each other, over the borders of pages and segments."""
    wal = WalWriter(dataclasses.replace(CONTROL, checkpoint_lsn=Lsn(SEGMENT + checkpoint_at)), MAJOR)
    pieces = []
    for block, content in enumerate(PAGES):
        wal.put_page(TAG, block, content)
        if block % 2:
            pieces.append(wal.take())
            assert wal.size == 0
    expected_end = wal.end_after_file(CLEAN_STOP, 300)
    wal.put_file(CLEAN_STOP, b"x" * 300)
    assert wal.end_lsn == expected_end
    pieces.append(wal.take())

    decoder = WalDecoder(pieces[0][0], MAJOR)
    seen = []
    for start_lsn, content in pieces:
        assert start_lsn == decoder.next_lsn
        seen += entries(decoder.feed(content))
    assert seen[-1][0] == expected_end == decoder.next_lsn
    for (end_lsn, record), content in zip(seen, PAGES, strict=False):
        (image,) = applied_images(record, end_lsn).values()
        assert image[8:] == content[8:], "all but the LSN"
    *images, (_, message) = seen
    assert len(images) == len(PAGES)
    assert message_path(0, message[message.index(b"neon-file:") :].partition(b"\0")[0]) == CLEAN_STOP
