"""How a stock Postgres's files are compared with those of a timeline: each kind of difference is found, and only those."""

import struct
from typing import Any, cast

import pytest

from neon_services.wal.redo_helper import RedoHelper
from tests.oracles.history.pages import Comparison, Files, manager_of

PAGE = 8192


def page(special: int, tail: bytes, filler: bytes = b"") -> bytes:
    """A page with its header, something in the middle, and the end that tells its access method."""
    header = bytes(12) + struct.pack("<HHHH", 28, 8000, special, PAGE | 4) + bytes(4)
    return (header + filler).ljust(PAGE - len(tail), b"\0") + tail


HEAP = page(PAGE, b"")


class NothingIsMasked:
    """A redo helper that blanks nothing but the LSN."""

    async def mask(self, pages: list[tuple[int, int, bytes]]) -> list[bytes]:
        return [bytes(8) + content[8:] for _, _, content in pages]


@pytest.mark.parametrize(
    ("content", "manager"),
    [
        (HEAP, 10),
        (bytes(PAGE), 10),
        (page(PAGE - 16, bytes(16)), 11),
        (page(PAGE - 16, b"\x80\xff"), 12),
        (page(PAGE - 8, b"\x02\x00"), 13),
        (page(PAGE - 16, b"\x81\xff"), 14),
        (page(PAGE - 8, b"\x17\x17\x00\x00\x00\x00\x00\x00"), 15),
        (page(PAGE - 8, b"\x82\xff"), 16),
        (page(PAGE - 8, b"\x91\xf0"), 17),
        (page(PAGE - 8, b"\x83\xff"), 20),
    ],
)
def test_the_access_method_is_known_by_the_page(content: bytes, manager: int) -> None:
    assert manager_of(content) == manager


@pytest.mark.parametrize(
    ("ours", "stock", "found"),
    [
        ({"base/5/1": HEAP}, {"base/5/1": b"\1" + HEAP[1:]}, []),
        ({"base/5/1": HEAP}, {"base/5/1": page(PAGE, b"", b"row")}, ["base/5/1 block 0 "]),
        ({"base/5/1": HEAP}, {"base/5/1": HEAP * 2}, ["base/5/1: 1 pages in the timeline, 2 of stock Postgres"]),
        ({"base/5/1": HEAP}, {}, ["base/5/1: only the timeline has it"]),
        ({}, {"base/5/1_vm": HEAP}, ["base/5/1_vm: only the stock server has it"]),
        ({"base/5/1_fsm": HEAP}, {}, []),
        ({"base/5/1_init": HEAP, "base/5/1": HEAP}, {"base/5/1_init": HEAP}, []),
        ({"base/5/1_vm": HEAP}, {"base/5/1_vm": page(PAGE, b"", b"\3")}, ["base/5/1_vm block 0 "]),
        ({"pg_xact/0000": HEAP}, {"pg_xact/0000": page(PAGE, b"\1")}, ["pg_xact/0000: "]),
        ({"PG_VERSION": b"15\n"}, {}, []),
    ],
)
async def test_differences(ours: Files, stock: Files, found: list[str]) -> None:
    comparison = Comparison(cast(RedoHelper, cast(Any, NothingIsMasked())))
    differences = await comparison.differences(ours, stock)
    assert len(differences) == len(found)
    assert all(text.startswith(start) for text, start in zip(differences, found, strict=True))
