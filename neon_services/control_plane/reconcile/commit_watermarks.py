"""Notes in the bucket how far each timeline is committed, which shows how much WAL is gone after a loss of safekeepers.

Invariants: a note is a lower bound, and is only shown: no decision rests on it. So it is no entry of the log, any control plane
may replace the object, and a damaged one is begun anew. The history that goes on after a loss uses the lost LSNs again, and its
notes never take the place of the last one before the loss.
"""

import asyncio
import logging
import time
from collections.abc import Iterable, Mapping

import msgspec

from neon_services.control_plane.nodes.heartbeats import NodeWatch
from neon_services.control_plane.state.log import decode_object, encode_object
from neon_services.control_plane.state.model import State
from neon_services.ground.errors import CorruptionError
from neon_services.ground.lsn import parse_lsn
from neon_services.ground.remote_storage import ObjectNotFound, RemoteStorage

log = logging.getLogger(__name__)

KEY = "control/committed.json"
PERIOD_S = 10.0


class Note(msgspec.Struct, frozen=True, array_like=True):
    """WAL up to ``lsn`` was committed by the time ``at``, in the history that began with the timeline's loss at ``lost_at``."""

    lost_at: float
    lsn: int
    at: float


class Notes(msgspec.Struct):
    """The commit watermarks by timeline: the latest note, and the last note of a history that was lost."""

    latest: dict[str, Note] = {}
    lost: dict[str, Note] = {}

    def before(self, timeline_id: str, lost_at: float) -> Note | None:
        """Return the last note from before a timeline's loss."""
        notes = (self.latest.get(timeline_id), self.lost.get(timeline_id))
        return next((note for note in notes if note is not None and note.lost_at < lost_at), None)

    def after(self, state: State, safekeepers: Iterable[Mapping[str, str]], now: float) -> "Notes":
        """Return the notes updated with the safekeepers' commit LSNs. ``state`` was read before they were asked."""
        notes, told = Notes(), list(safekeepers)
        for _, project in state.peek():
            for timeline_id, timeline in project.timelines.items():
                if lost := self.before(timeline_id, timeline.lost_at) or self.lost.get(timeline_id):
                    notes.lost[timeline_id] = lost
                known = [self.latest[timeline_id]] if timeline_id in self.latest else []
                lsns = [parse_lsn(one[timeline_id]) for one in told if timeline_id in one]
                if 2 * len(lsns) > len(
                    timeline.safekeepers
                ):  # otherwise a recovery may be under way, and no history goes on yet
                    known.append(Note(timeline.lost_at, max(lsns), now))
                if known:
                    notes.latest[timeline_id] = max(known, key=lambda note: (note.lost_at, note.lsn))
        return notes


async def read_notes(storage: RemoteStorage) -> Notes:
    """Read the notes from the bucket. A missing or corrupt object counts as empty. Raises RemoteStorageError."""
    try:
        return msgspec.convert(decode_object(KEY, await storage.get(KEY)), Notes)
    except ObjectNotFound:
        return Notes()
    except (CorruptionError, msgspec.ValidationError):
        log.error("object %s is corrupt: it is rewritten, and cannot reveal data loss from before now", KEY)
        return Notes()


async def keep_notes(storage: RemoteStorage, watch: NodeWatch) -> None:
    """Note what the watch sees, for ever. While nothing is committed the bucket is not asked. Raises RemoteStorageError."""
    noted: Mapping[int, Mapping[str, str]] = {}
    while True:
        await asyncio.sleep(PERIOD_S)
        state, seen = watch.latest
        if seen.timelines != noted:
            before = await read_notes(storage)
            if any(0 <= time.time() - note.at < 0.9 * PERIOD_S for note in before.latest.values()):
                continue  # another control plane keeps the notes, and a versioned bucket stores every write
            notes = await asyncio.to_thread(before.after, state, seen.timelines.values(), time.time())
            if notes != before:
                await storage.put(KEY, encode_object(msgspec.to_builtins(notes)))
            noted = seen.timelines
