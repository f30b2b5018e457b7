"""Unpacking a base backup that comes over the network."""

import io
import os
import tarfile
from collections.abc import AsyncIterator
from pathlib import Path

import uvloop

from neon_services.local.processes import descendants
from neon_services.pageserver.tenants.import_cluster import _unpack
from tests.harness.waiting import eventually, is_running


def archive(*names: str) -> bytes:
    made = io.BytesIO()
    with tarfile.open(fileobj=made, mode="w") as tar:
        for name in names:
            info = tarfile.TarInfo(name)
            info.size = len(name)
            tar.addfile(info, io.BytesIO(name.encode()))
    return made.getvalue()


def _is_tar(pid: int) -> bool:
    return is_running(pid) and Path(f"/proc/{pid}/comm").read_text() == "tar\n"


def unpack(content: bytes, directory: Path) -> None:
    """As the pageserver does, whose last piece comes when tar has already ended."""

    async def pieces() -> AsyncIterator[bytes]:
        yield content
        await eventually(lambda: not any(map(_is_tar, descendants(os.getpid()))), "tar to end", errors=(OSError,))
        yield bytes(1 << 20)

    uvloop.run(_unpack(pieces(), directory, None))


def test_tar_may_end_before_its_input(tmp_path: Path) -> None:
    # An archive that is smaller than Python's write buffer would not reach tar before the last piece.
    unpack(archive("PG_VERSION", *["other"] * (io.DEFAULT_BUFFER_SIZE // tarfile.BLOCKSIZE)), tmp_path)
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {"PG_VERSION": "PG_VERSION", "other": "other"}
