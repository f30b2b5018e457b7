"""The judge: what pageservers answer is compared with the plain dictionaries of history.py.

Invariants:
* an answer is right, whoever gives it, however old its attachment;
* the newest attachment answers for every LSN that is promised: those within ``gc_horizon`` of the end of their timeline, and
  those of leases that are asked for in time. Of others it may say that they are forgotten, but never answer wrongly;
* when nothing breaks any more, everything that was ever written is there, also for a node that has nothing but the bucket.
"""

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING

from neon_services.ground.errors import CorruptionError, NeonError
from neon_services.ground.lsn import Lsn
from neon_services.pageserver.layers.values import KEY_MAX, KEY_MIN, MissingKey, format_key, split_key
from neon_services.pageserver.timeline.retention import GarbageCollected
from neon_services.pageserver.timeline.timeline import Timeline
from simulation.page_store.history import INITDB_LSN, KEYS, History

if TYPE_CHECKING:
    from simulation.page_store.process import Process
    from simulation.page_store.world import World

HEALING_LIMIT_S = 2000.0  #: everything is read, block by block, from a bucket that may take seconds for each
_LSNS_AT_REST = 2


class Judge:
    """Reads at random, and everything in the end."""

    def __init__(self, world: "World") -> None:
        self.world = world
        self.resting = False  #: nothing breaks, and the tenant is where it belongs: every read must be answered

    # -- what is promised

    def is_promised(self, history: History, lsn: Lsn) -> bool:
        """Whether the newest attachment must answer for an LSN."""
        while history.parent is not None and lsn < history.start_lsn:
            if history.detaching:
                return False
            history = history.parent
        now = self.world.clock.now
        leased = any(x.history is history and x.lsn == lsn and now < x.valid_until_s for x in self.world.leases)
        return leased or lsn >= history.end_lsn - self.world.profile.gc_horizon

    def _some_lsn(self, timeline: Timeline, history: History) -> Lsn:
        """Draw an LSN: usually a readable one, and sometimes any."""
        rng, last = self.world.random, timeline.last_record_lsn
        leased = [x.lsn for x in self.world.leases if x.history is history and x.lsn <= last]
        if leased and rng.random() < 0.3:
            return rng.choice(leased)
        lowest = INITDB_LSN if rng.random() < 0.1 else self.lowest(timeline)
        return Lsn(rng.randint(min(lowest, last), last))

    @staticmethod
    def lowest(timeline: Timeline) -> Lsn:
        """Return the lowest LSN of its own history that a timeline claims to have."""
        return max(timeline.retention.cutoff_lsn, timeline.ancestor_lsn, timeline.initdb_lsn)

    # -- reads

    async def read_some(self, process: "Process", timeline: Timeline, history: History) -> None:
        """Read some keys at some LSN."""
        rng = self.world.random
        keys = rng.sample(KEYS, rng.choice((1, 3, len(KEYS))))
        await self.check_values(process, timeline, history, self._some_lsn(timeline, history), keys)

    async def scan_some(self, process: "Process", timeline: Timeline, history: History) -> None:
        """Read everything at some LSN."""
        await self.check_scan(process, timeline, history, self._some_lsn(timeline, history))

    async def check_values(
        self, process: "Process", timeline: Timeline, history: History, lsn: Lsn, keys: Sequence[int]
    ) -> None:
        """Read keys at an LSN and compare."""
        world = self.world
        world.stats.reads += 1
        try:
            answers = await timeline.get_many([key >> 64 for key in keys], [split_key(key)[1] for key in keys], lsn)
        except (NeonError, OSError) as error:
            self._read_failed(process, timeline, history, lsn, error)
            return
        for key, answer in zip(keys, answers, strict=True):
            found = None if isinstance(answer, MissingKey) else answer
            expected = history.value(key, lsn)
            if found != expected:
                text = "%s reads %r of key %s of %s at %x, and not %r"
                world.fail("reads are right", text, process.node, found, format_key(key), history, lsn, expected)
        world.stats.values += len(keys)

    async def check_scan(self, process: "Process", timeline: Timeline, history: History, lsn: Lsn) -> None:
        """Read all keys at an LSN and compare."""
        world = self.world
        world.stats.scans += 1
        try:
            rows = await timeline.scan(*split_key(KEY_MIN), *split_key(KEY_MAX), lsn)
        except (NeonError, OSError) as error:
            self._read_failed(process, timeline, history, lsn, error)
            return
        found = {hi << 64 | lo: value for hi, lo, value in rows}
        expected = {key: value for key in KEYS if (value := history.value(key, lsn)) is not None}
        if found != expected:
            text = "%s finds %r in %s at %x, and not %r"
            world.fail("scans are right", text, process.node, found, history, lsn, expected)

    def _read_failed(self, process: "Process", timeline: Timeline, history: History, lsn: Lsn, error: Exception) -> None:
        world = self.world
        world.trace("%s cannot read %s at %x: %s", process.node, history, lsn, error)
        if isinstance(error, GarbageCollected):
            world.stats.forgotten += 1
            if world.is_current(timeline) and not history.deleted and self.is_promised(history, lsn):
                world.fail("history is kept", "%s cannot read %s at %x: %s", process.node, history, lsn, error)
            return
        world.stats.reads_failed += 1
        if world.is_current(timeline) and (self.resting or isinstance(error, CorruptionError)):
            world.fail("reads are answered", "%s cannot read %s at %x: %s", process.node, history, lsn, error)

    # -- the end

    async def check_all(self, process: "Process", *, upload: bool) -> None:
        """Check that everything that was written can be read."""
        world, rng = self.world, self.world.random
        while (tenant := process.tenant()) is None:  # noqa: ASYNC110 - an attachment that failed is tried again
            await asyncio.sleep(1)
        for history in list(world.histories.values()):
            if history.deleted:
                left = tenant.timelines.get(history.timeline_id)
                if left is not None and not left.is_deleted:
                    world.fail("what is deleted stays deleted", "%s still knows %s", process.node, history)
                continue
            timeline = tenant.timelines.get(history.timeline_id)
            if timeline is None or world.history_of(timeline) is None:
                world.fail("timelines stay", "%s does not know %s", process.node, history)
                return
            await timeline.wait_lsn(history.end_lsn, HEALING_LIMIT_S / 3)
            if upload:
                await timeline.freeze_and_flush()
                await timeline.uploads.wait()
            lowest = self.lowest(timeline)
            lsns = {lowest, history.start_lsn, history.end_lsn, *(x.lsn for x in world.leases if x.history is history)}
            lsns |= {Lsn(rng.randint(min(lowest, history.end_lsn), history.end_lsn)) for _ in range(_LSNS_AT_REST)}
            for lsn in sorted(lsns):
                await self.check_values(process, timeline, history, lsn, KEYS)
            await self.check_scan(process, timeline, history, history.end_lsn)
