"""The audit log: one object per request, at ``control/audit/DAY/PROJECT/ID.json``.

A background task writes the events, so that an outage of the bucket does not stop requests that can do without it.
"""

import asyncio
import contextlib
import itertools
import logging
import time
from typing import Annotated

import msgspec

from neon_services.control_plane.state.log import decode_object, encode_object
from neon_services.ground.remote_storage import RemoteStorage, RemoteStorageError
from neon_services.ground.validation import about

log = logging.getLogger(__name__)

PREFIX = "control/audit/"
RETENTION_S = 90 * 86400
PENDING_MAX = 10_000
_BATCH = 12  # concurrent requests to the bucket, whose client has 16
_PRUNE_EVERY_S = 86400
_CHECK_EVERY_S = 300
_WRITTEN_MAX = 1000  # events that are kept in memory, in case they vanish from the bucket
_CLOSE_TIMEOUT_S = 2.0


class Event(msgspec.Struct, frozen=True):
    """The audit record of one request."""

    id: int  #: when it arrived, in nanoseconds
    key_id: Annotated[int, about("0 without a key.")]
    key_name: Annotated[str, about("Without a key, the user's name.")]
    via: Annotated[str, about("api, console, sign-in or neon-admin.")]
    method: str
    path: str
    project_id: str | None
    subject: Annotated[str, about("The name that the object had then.")] = ""
    fields: Annotated[list[str], about("The fields that the request set, with the values of booleans.")] = []
    status: Annotated[int | None, about("Null while the request runs, and if its control plane failed first.")] = None
    user_id: Annotated[str, about("Of the user who was signed in, or whose personal key it was.")] = ""
    user_name: Annotated[str, about("That user's name then; for neon-admin, the system user and the host.")] = ""
    outcome: Annotated[
        str, about("succeeded, refused or failed, also of its operations. Empty while it runs, and if the end is not known.")
    ] = ""
    error_code: str = ""


def day_of(seconds: float) -> str:
    return time.strftime("%Y-%m-%d", time.gmtime(seconds))


def _id_of(key: str) -> int:
    return int(key.rpartition("/")[2].removesuffix(".json"))


class AuditLog:
    """One control plane's writer and reader of the audit log."""

    def __init__(self, storage: RemoteStorage) -> None:
        self._storage = storage
        self._pending: dict[str, Event] = {}
        self._written: dict[str, Event] = {}
        self._recorded = asyncio.Event()
        self._last_id = 0

    def new_id(self) -> int:
        """Return the ID of an event that begins now."""
        self._last_id = max(self._last_id + 1, time.time_ns())
        return self._last_id

    def record(self, event: Event) -> None:
        """Queue an event; it replaces an earlier one with its ID."""
        key = f"{PREFIX}{day_of(event.id / 1e9)}/{event.project_id or '_'}/{event.id}.json"
        if len(self._pending) >= PENDING_MAX and key not in self._pending:
            log.error("the audit queue is full, so this event is not stored in the bucket: %r", event)
            return
        self._pending[key] = event
        self._recorded.set()

    async def flush(self) -> None:
        """Write all queued events. Raises RemoteStorageError; they stay queued then."""
        while batch := list(itertools.islice(self._pending, _BATCH)):
            # All writes end before a retry, or a late one could replace a newer version of its event.
            for outcome in await asyncio.gather(*map(self._write, batch), return_exceptions=True):
                if outcome is not None:
                    raise outcome

    async def _write(self, key: str) -> None:
        event = self._pending[key]
        await self._storage.put(key, encode_object(msgspec.to_builtins(event)))
        if self._pending[key] is event:
            self._written[key] = self._pending.pop(key)
            if len(self._written) > _WRITTEN_MAX:
                del self._written[next(iter(self._written))]

    async def requeue_missing(self) -> None:
        """Queue the latest events again where the bucket has lost them. Raises RemoteStorageError."""
        retained = f"{PREFIX}{day_of(time.time() - RETENTION_S + _PRUNE_EVERY_S)}"
        missing = {key for key in self._written if key > retained}
        for day in {key.rsplit("/", 2)[0] for key in missing}:
            missing -= {*await self._storage.list_keys(f"{day}/")}
        if missing := (missing & self._written.keys()) - self._pending.keys():
            log.warning("%d audit events were missing from the bucket: writing them again", len(missing))
            for key in missing:
                self.record(self._written[key])

    async def keep_present(self) -> None:
        """Periodically queue written events again if the bucket has lost them, until cancelled."""
        while True:
            await asyncio.sleep(_CHECK_EVERY_S)
            await self.requeue_missing()

    async def keep_writing(self) -> None:
        """Write recorded events to the bucket, until cancelled."""
        while True:
            self._recorded.clear()
            await self.flush()
            await self._recorded.wait()

    async def close(self) -> None:
        """Write what is left, or else put it into the service's log."""
        with contextlib.suppress(TimeoutError, RemoteStorageError):  # reported for each event below
            await asyncio.wait_for(self.flush(), _CLOSE_TIMEOUT_S)
        for event in self._pending.values():
            log.error("the bucket did not accept this audit event before the stop: %r", event)

    async def prune(self) -> None:
        """Delete the days beyond the retention."""
        for day in await self._storage.list_directories(PREFIX):
            if day < day_of(time.time() - RETENTION_S):
                await self._storage.delete(await self._storage.list_keys(f"{PREFIX}{day}/"))

    async def keep_pruning(self) -> None:
        """Prune the audit log periodically, until cancelled."""
        while True:
            await self.prune()
            await asyncio.sleep(_PRUNE_EVERY_S)

    async def read(self, project_id: str | None, before: int, limit: int) -> list[Event]:
        """Return the newest events with a lower ID, of one project or of all. Raises RemoteStorageError, CorruptionError."""
        pending = {key: e for key, e in self._pending.items() if project_id in (None, e.project_id) and e.id < before}
        first, last = day_of(time.time() - RETENTION_S), day_of(before / 1e9)
        stored: set[str] = set()
        for day in reversed(await self._storage.list_directories(PREFIX)):
            if first <= day <= last and len(stored) < limit:
                keys = await self._storage.list_keys(f"{PREFIX}{day}/{project_id}/" if project_id else f"{PREFIX}{day}/")
                stored.update(key for key in keys if _id_of(key) < before)
        turn = asyncio.Semaphore(_BATCH)

        async def load(key: str) -> Event:
            async with turn:
                return pending.get(key) or msgspec.convert(decode_object(key, await self._storage.get(key)), Event)

        return await asyncio.gather(*map(load, sorted(stored | pending.keys(), key=_id_of, reverse=True)[:limit]))
