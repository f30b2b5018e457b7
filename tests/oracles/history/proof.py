"""The proof itself: at many LSNs a timeline has the pages of a stock Postgres that recovered to there, and keeps them.

The first comparison is with the stock server, page by page. After that the timeline's own answers must stay what they were,
byte for byte, whatever is done to its layers: that is stronger than another comparison with masks, and needs no recovery.
"""

import hashlib
import random

from neon_services.ground.ids import TimelineId
from neon_services.ground.lsn import INVALID_LSN, Lsn, format_lsn, parse_lsn
from neon_services.local.processes import make_directory
from neon_services.local.services import POSTGRES
from neon_services.pageserver.keys import INIT_FORK, PAGE_SIZE
from neon_services.wal.redo_helper import RedoHelper
from tests.oracles.history.pages import Comparison, Files, files_below, fullbackup, members, pages_for_computes, relation_of
from tests.oracles.history.standby import Standby, running_standby
from tests.oracles.history.wal import Wal, fetch
from tests.support.cluster import Cluster, Compute
from tests.support.exported import unpack

_ASKED = 300  # pages, at each LSN
_SIGNALS = {"neon.signal", "zenith.signal"}  # they say what is known of the record before, which depends on the tip


class Proof:
    """One timeline of a cluster, from the first checkpoint of its compute to ``end``."""

    def __init__(self, cluster: Cluster, timeline: TimelineId, wal: Wal, *, lsns: int, seed: int) -> None:
        """``lsns``: at how many to compare, half of them chosen among records, half among bytes of WAL."""
        self._cluster = cluster
        self._timeline = timeline
        self._wal = wal
        self._checkpoint = wal.checkpoints[0]
        self._insert = wal.first_insert_after(self._checkpoint.end)
        ends = wal.record_ends[wal.record_ends > self._insert.end_lsn]
        self._random = rng = random.Random(seed)
        positions = [ends.searchsorted(rng.randint(int(ends[0]), int(ends[-1]))) for _ in range(lsns // 2)]
        positions += rng.sample(range(len(ends)), lsns - len(positions))
        self.lsns = sorted({Lsn(int(ends[position])) for position in positions})
        self._answers: dict[Lsn, dict[str, bytes]] = {}

    async def compare_with_stock(self) -> Comparison:
        """Step through all LSNs. Raises AssertionError that lists the differences of the first LSN that has some."""
        base = self._cluster.base / f"stock-{self._timeline}"
        make_directory(base)
        unpack(await self._backup(self._checkpoint.redo), base / "pgdata")
        standby = Standby(base, base / "pgdata", self._cluster.major, self._wal, self._checkpoint)
        helper = await RedoHelper.start(POSTGRES / str(self._cluster.major) / "bin", self._cluster.major)
        comparison = Comparison(helper)
        try:
            with running_standby(standby, self._insert.end_lsn):
                # one record less must be noticed, or nothing that follows proves anything
                behind = members(await self._backup(self._insert.start_lsn))
                found = await comparison.differences(behind, files_below(standby.data))
                name = self._insert.file_name
                assert any(text.startswith((f"{name} ", f"{name}:")) for text in found), f"without {self._insert}: {found}"
                for lsn in self.lsns:
                    standby.advance(lsn)
                    files = members(await self._backup(lsn))
                    found = await comparison.differences(files, files_below(standby.data))
                    text = "\n".join(found[:20])
                    assert not found, f"{len(found)} differences at {format_lsn(lsn)}:\n{text}"
                    await self._ask_as_a_compute(lsn, files)
                    self._answers[lsn] = _digests(files)
        finally:
            await helper.kill()
        return comparison

    async def compare_again(self, *, since: Lsn = INVALID_LSN) -> int:
        """The timeline gives the same bytes at every LSN from ``since`` on; how many LSNs that are. Raises AssertionError."""
        kept = [lsn for lsn in self._answers if lsn >= since]
        for lsn in kept:
            before, now = self._answers[lsn], _digests(members(await self._backup(lsn)))
            changed = [name for name in sorted({*before, *now}) if before.get(name) != now.get(name)]
            assert not changed, f"{len(changed)} files are not what they were at {format_lsn(lsn)}: {', '.join(changed[:20])}"
        return len(kept)

    async def _ask_as_a_compute(self, lsn: Lsn, files: Files) -> None:
        """Some pages must be the same by the way that computes take."""
        tags = {name: tag for name, content in files.items() if content and (tag := relation_of(name)) is not None}
        unlogged = {tag[:3] for tag in tags.values() if tag.fork == INIT_FORK}  # their files are copies of their init forks
        names = [name for name, tag in tags.items() if tag[:3] not in unlogged]
        asked = []
        for name in self._random.choices(names, k=_ASKED):
            asked.append((name, self._random.randrange(len(files[name]) // PAGE_SIZE)))
        pages = await pages_for_computes(self._cluster, self._timeline, lsn, [(tags[name], block) for name, block in asked])
        for (name, block), page in zip(asked, pages, strict=True):
            expected = files[name][block * PAGE_SIZE :][:PAGE_SIZE]
            assert page == expected, f"a compute gets another page at {format_lsn(lsn)}: {name} block {block}"

    async def _backup(self, lsn: Lsn) -> bytes:
        return await fullbackup(self._cluster, self._timeline, lsn)


def _digests(files: Files) -> dict[str, bytes]:
    return {name: hashlib.blake2b(content, digest_size=16).digest() for name, content in files.items() if name not in _SIGNALS}


async def prove(cluster: Cluster, compute: Compute, *, lsns: int, seed: int, with_last: bool = False) -> Proof:
    """What the compute has written so far, ready to be compared."""
    timeline = compute.timeline
    ((end, system_identifier),) = compute.query("select pg_current_wal_flush_lsn(), system_identifier from pg_control_system()")
    start = parse_lsn(cluster.voters[0].status(cluster.tenant, timeline)["timeline_start_lsn"])
    directory = cluster.base / f"wal-{timeline}"
    wal = await fetch(cluster, timeline, start, parse_lsn(end), system_identifier, directory)
    proof = Proof(cluster, timeline, wal, lsns=lsns, seed=seed)
    proof.lsns = sorted({*proof.lsns, *([Lsn(int(wal.record_ends[-1]))] if with_last else [])})
    return proof
