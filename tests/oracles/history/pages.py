"""A directory of a stock Postgres against the fullbackup of a timeline at the same LSN: every page of every relation.

Pages are compared as wal_consistency_checking does, with what redo need not reproduce blanked by the access method's own mask.
Left out are free space maps, which are not logged, and unlogged relations but for their init forks.
"""

import io
import re
import tarfile
from collections import Counter
from pathlib import Path

import numpy as np

from neon_services.ground.ids import TimelineId
from neon_services.ground.lsn import Lsn, format_lsn
from neon_services.pageserver.keys import (
    DEFAULT_TABLESPACE,
    FORK_SUFFIXES,
    GLOBAL_TABLESPACE,
    PAGE_SIZE,
    SLRU_DIRECTORIES,
    RelTag,
)
from neon_services.protocols import pgclient
from neon_services.protocols.pagestream import GET_PAGE, V2, Request, parse_response
from neon_services.wal.redo_helper import RedoHelper
from tests.support.client_messages import encode_request
from tests.support.cluster import Cluster

Files = dict[str, bytes]

_RELATION = re.compile(r"(?:global|base/\d+)/(\d+)(_fsm|_vm|_init)?(?:\.\d+)?")
_OTHER = re.compile(rf"(?:{'|'.join(SLRU_DIRECTORIES)})/[0-9A-F]+|pg_twophase/[0-9A-F]+|(?:global|base/\d+)/pg_filenode.map")
_HEAP, _BTREE, _HASH, _GIN, _GIST, _SEQUENCE, _SPGIST, _BRIN, _GENERIC = 10, 11, 12, 13, 14, 15, 16, 17, 20
#: The last two bytes of a page, which access methods use to tell their pages apart.
_BY_PAGE_ID = {0xFF80: _HASH, 0xFF81: _GIST, 0xFF82: _SPGIST, 0xFF83: _GENERIC, 0xF091: _BRIN, 0xF092: _BRIN, 0xF093: _BRIN}
_SEQUENCE_MAGIC = 0x1717


async def fullbackup(cluster: Cluster, timeline: TimelineId, lsn: Lsn) -> bytes:
    """The tar of a whole data directory at an LSN."""
    client = await pgclient.connect("127.0.0.1", cluster.ps_pg_port)
    try:
        chunks = client.copy_out(f"fullbackup {cluster.tenant} {timeline} {format_lsn(lsn)}")
        return b"".join([chunk async for chunk in chunks])
    finally:
        client.abort()


async def pages_for_computes(cluster: Cluster, timeline: TimelineId, lsn: Lsn, blocks: list[tuple[RelTag, int]]) -> list[bytes]:
    """Pages as computes get them, from the page service."""
    client = await pgclient.connect("127.0.0.1", cluster.ps_pg_port)
    try:
        await client.start_copy_both(f"pagestream_v2 {cluster.tenant} {timeline}")
        for tag, block in blocks:
            client.send_copy_data(encode_request(Request(GET_PAGE, lsn, lsn, (*tag, block)), V2))
        responses = [parse_response(await client.next_copy_data() or b"", V2) for _ in blocks]
    finally:
        client.abort()
    assert not any(response.error for response in responses), [response.error for response in responses if response.error][:5]
    return [response.payload for response in responses]


def relation_of(name: str) -> RelTag | None:
    """The relation fork whose first file has this name."""
    match = _RELATION.fullmatch(name)
    if match is None or "." in name:
        return None
    db = 0 if name.startswith("global/") else int(name.split("/")[1])
    return RelTag(DEFAULT_TABLESPACE if db else GLOBAL_TABLESPACE, db, int(match[1]), FORK_SUFFIXES.index(match[2] or ""))


def members(tar: bytes) -> Files:
    """The files of a tar."""
    with tarfile.open(fileobj=io.BytesIO(tar)) as archive:
        return {member.name: archive.extractfile(member).read() for member in archive if member.isfile()}  # type: ignore[union-attr]


def files_below(data: Path) -> Files:
    """The files of a data directory that this module knows how to compare."""
    directories = ["global", "pg_twophase", *SLRU_DIRECTORIES, *(f"base/{path.name}" for path in (data / "base").iterdir())]
    paths = [path for name in directories for path in (data / name).iterdir() if path.is_file()]
    names = {path.relative_to(data).as_posix(): path for path in paths}
    return {name: path.read_bytes() for name, path in names.items() if _RELATION.fullmatch(name) or _OTHER.fullmatch(name)}


def manager_of(page: bytes) -> int:
    """The resource manager whose mask fits a page, by what is in its special space."""
    special = int.from_bytes(page[16:18], "little")
    size = PAGE_SIZE - special
    if special == 0 or size == 0:
        return _HEAP
    page_id = int.from_bytes(page[-2:], "little")
    if page_id in _BY_PAGE_ID:
        return _BY_PAGE_ID[page_id]
    if size == 8:
        return _SEQUENCE if int.from_bytes(page[special : special + 4], "little") == _SEQUENCE_MAGIC else _GIN
    return _BTREE


class Comparison:
    """Compares, and counts what was compared."""

    def __init__(self, helper: RedoHelper) -> None:
        self._helper = helper
        self.counts: Counter[str] = Counter()

    async def differences(self, ours: Files, stock: Files) -> list[str]:
        """What differs, in words."""
        unlogged = {name.removesuffix("_init") for name in {*ours, *stock} if name.endswith("_init")}
        found: list[str] = []
        for name in sorted({*ours, *stock}):
            relation = _RELATION.fullmatch(name)
            if relation is None and _OTHER.fullmatch(name) is None:
                continue
            fork = relation[2] if relation else None
            if relation and (fork == "_fsm" or (fork != "_init" and re.split(r"[_.]", name)[0] in unlogged)):
                continue
            mine, theirs = ours.get(name), stock.get(name)
            if mine is None or theirs is None:
                if mine or theirs:
                    where = "the stock server" if mine is None else "the timeline"
                    found.append(f"{name}: only {where} has it, with {len(mine or theirs or b'')} bytes")
            elif relation is None:
                self.counts["other files"] += 1
                if mine != theirs:
                    found.append(f"{name}: {_first_difference(mine, theirs)}")
            elif len(mine) != len(theirs):
                found.append(
                    f"{name}: {len(mine) // PAGE_SIZE} pages in the timeline, {len(theirs) // PAGE_SIZE} of stock Postgres"
                )
            else:
                self.counts["pages"] += len(mine) // PAGE_SIZE
                if mine != theirs:
                    found += await self._pages(name, fork == "_vm", mine, theirs)
        return found

    async def _pages(self, name: str, is_map: bool, mine: bytes, theirs: bytes) -> list[str]:
        """Compare the pages of two files that are not the same."""
        left, right = (np.frombuffer(content, np.uint8).reshape(-1, PAGE_SIZE) for content in (mine, theirs))
        blocks = np.flatnonzero((left != right).any(axis=1)).tolist()
        found = []
        for first in range(0, len(blocks), 256):
            some = blocks[first : first + 256]
            pages = [(block, side[block].tobytes()) for block in some for side in (left, right)]
            if is_map:
                masked = [page[24:] for _, page in pages]
            else:
                masked = await self._helper.mask([(manager_of(page), block, page) for block, page in pages])
            self.counts["pages compared with a mask"] += len(some)
            for number, block in enumerate(some):
                a, b = masked[2 * number : 2 * number + 2]
                if a != b:
                    managers = {manager_of(page) for _, page in pages[2 * number : 2 * number + 2]}
                    lsns = " and ".join(
                        f"{int.from_bytes(p[:4], 'little'):X}/{int.from_bytes(p[4:8], 'little'):X}"
                        for _, p in pages[2 * number : 2 * number + 2]
                    )
                    found.append(f"{name} block {block} (managers {managers}, page LSNs {lsns}): {_first_difference(a, b)}")
        return found


def _first_difference(mine: bytes, theirs: bytes) -> str:
    size = min(len(mine), len(theirs))
    different = np.flatnonzero(np.frombuffer(mine[:size], np.uint8) != np.frombuffer(theirs[:size], np.uint8))
    if not len(different):
        return f"{len(mine)} bytes in the timeline, {len(theirs)} of stock Postgres"
    at = int(different[0])
    here, there = (content[at : at + 8].hex() for content in (mine, theirs))
    return f"{len(different)} bytes differ, first at {at}: {here} is {there} in stock Postgres"
