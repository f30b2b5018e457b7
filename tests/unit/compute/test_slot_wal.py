"""WAL for replication slots at a start: what becomes of a slot when it cannot be had."""

import logging
from pathlib import Path
from typing import cast

import pytest

from neon_services.compute.datadir.datadir import WAL_DIRECTORY, DataDirectory
from neon_services.compute.datadir.slot_wal import fetch_slot_wal
from neon_services.compute.proposer_child import ProposerChild
from neon_services.ground.errors import NeonError
from neon_services.ground.lsn import WAL_SEGMENT_SIZE, Lsn, segment_file_name
from neon_services.protocols.replication_slots import Slot

END = Lsn(9 * WAL_SEGMENT_SIZE + 0x2000)


class Proposer:
    """Has the WAL from one segment on; older WAL is gone or out of reach."""

    def __init__(self, first: int, *, is_gone: bool) -> None:
        self._first, self._is_gone = first, is_gone

    async def fetch(self, start: Lsn, end: Lsn, directory: Path) -> tuple[str | None, bool]:
        assert end == END
        for segment in range(max(start // WAL_SEGMENT_SIZE, self._first), 10):
            (directory / segment_file_name(segment)).write_bytes(bytes(100))
        return ("no such WAL", self._is_gone) if start // WAL_SEGMENT_SIZE < self._first else (None, False)


async def start(path: Path, proposer: Proposer, keep_size: str | None = None) -> tuple[int | None, list[str]]:
    """With slots that need segments 3, 6 and 9: from where on slots are not lost, and the segments that are here."""
    (path / WAL_DIRECTORY).mkdir()
    slots = (*(Slot(f"s{n}", False, Lsn(n * WAL_SEGMENT_SIZE + 40)) for n in (9, 3, 6)), Slot("idle", False, Lsn(0)))
    directory = DataDirectory(path, END, END, 1, 15, 0, 0, slots)
    await fetch_slot_wal(directory, cast(ProposerChild, proposer), keep_size)
    lost = path / "neon.lost_wal"
    here = sorted(file.name[-1] for file in (path / WAL_DIRECTORY).iterdir())
    return int(lost.read_text()) if lost.exists() else None, here


@pytest.mark.parametrize(
    ("first", "is_gone", "keep_size", "lost", "here", "named"),
    [
        (0, True, None, None, "3456789", []),
        (0, True, "-1", None, "3456789", []),
        (5, True, None, 4, "6789", ["s3"]),
        (7, True, None, 7, "9", ["s3", "s6"]),
        (10, True, None, 10, "", ["s3", "s6", "s9"]),
        (5, False, None, None, "6789", ["s3"]),  # it waits for the next start
        (0, True, "96MB", None, "3456789", []),  # six segments
        (0, True, "95", 4, "6789", ["s3"]),
        (0, True, "0", 7, "9", ["s3", "s6"]),
    ],
)
async def test_each_slot_without_wal_has_one_error(
    first: int,
    is_gone: bool,
    keep_size: str | None,
    lost: int | None,
    here: str,
    named: list[str],
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    assert await start(tmp_path, Proposer(first, is_gone=is_gone), keep_size) == (lost, list(here))
    errors = [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR]
    assert [error.split('"')[1] for error in errors] == named


async def test_safekeepers_that_do_not_give_the_last_segment(tmp_path: Path) -> None:
    with pytest.raises(NeonError, match="no such WAL"):
        await start(tmp_path, Proposer(10, is_gone=False))
