"""The control plane's state: a log of decisions in the bucket that any number of control planes may write to.

Entry N is the object ``control/log/N.json``, created only if there is none. Whoever creates it has decided; whoever loses
reads on, thinks again, and tries the next number. An entry says what became different (a merge patch), not what was asked
for: so the state is the same for everybody who has read as far, whatever version of this program he runs.

Invariants: a decision is made on the state that all entries before it make, and on no other. An entry never changes. A
decision is reported as made only when its entry is known to be in the bucket; when the bucket does not answer, nobody knows,
and the caller is told just that. Who has read another log than the one in the bucket, because that was emptied or restored from
a copy while he ran, decides nothing: his entry would lie in wait until the new log has come as far.
"""

import asyncio
import logging
import math
import time
import uuid
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

import crc32c
import msgspec

from neon_services.control_plane.state.batch import Decision, apply_batch, take_batch
from neon_services.control_plane.state.drafts import state_after
from neon_services.control_plane.state.merge_patch import Document, apply_patch
from neon_services.control_plane.state.model import State
from neon_services.ground.errors import ConfigError, CorruptionError, NeonError
from neon_services.ground.remote_storage import ObjectNotFound, RemoteStorage, RemoteStorageError
from neon_services.ground.supervision import supervise

log = logging.getLogger(__name__)

T = TypeVar("T")

ENTRIES = "control/log/"
SNAPSHOTS = "control/snapshot/"
SNAPSHOT_EVERY = 200  # entries
KEPT_S = 86400.0  #: older entries are deleted once snapshots cover them
_READ_AHEAD = 32  # entries that are asked for at once, when there are many
_PRUNING_PATIENCE_S = 1.0
_SNAPSHOTS_KEPT = 3
_WRITE_PATIENCE_S = 15.0
_RETRY_S = 0.2
_PREPARED_S = 1.0
_SILENT_AFTER_S = 12.0
READ_PATIENCE_S = 0.5
_CHECK_PATIENCE_S = 2.0
_CHECK_KEY, _CHECK_KEYS = "control/conditional-writes", 16  # several, because R2 takes one write a second to a key
_UNCONDITIONAL = (
    "this object store replaces objects although If-None-Match forbids it, so decisions could be lost. Older Ceph does that "
    "in a bucket with versioning; see docs/operate/object-storage.md for stores that work"
)


class Undecided(NeonError):
    """The bucket does not answer: the decision may have been made, or may still be made by a write that is under way."""


def entry_key(number: int) -> str:
    """Return the object key of a log entry."""
    return f"{ENTRIES}{number:012d}.json"


def number_of(key: str) -> int:
    """Return the number in the key of an entry or a snapshot, or 0 for another object."""
    name = key.rpartition("/")[2].removesuffix(".json")
    return int(name) if name.isdecimal() else 0


def encode_object(body: Document) -> bytes:
    """Encode a document as JSON with its checksum."""
    text = msgspec.json.encode(body)
    return msgspec.json.encode({"crc32c": crc32c.crc32c(text), "body": msgspec.Raw(text)})


class _Sealed(msgspec.Struct):
    crc32c: int
    body: msgspec.Raw


def decode_object(key: str, content: bytes) -> Document:
    """Verify and decode an object that ``encode_object`` has made. Raises CorruptionError."""
    try:
        sealed = msgspec.json.decode(content, type=_Sealed)
        if crc32c.crc32c(bytes(sealed.body)) != sealed.crc32c:
            raise ValueError("its checksum is wrong")
        body = msgspec.json.decode(sealed.body)
        if not isinstance(body, dict):
            raise ValueError("it is not a JSON object")
    except ValueError as error:  # msgspec's errors are ValueErrors
        raise CorruptionError(
            f"object {key} is corrupt ({error}): restore an older version of this object from the bucket's versions or a copy"
        ) from None
    return body


def _state(before: State, document: Document, patch: Document) -> State:
    try:
        return state_after(before, document, patch)
    except (msgspec.ValidationError, TypeError) as error:
        raise CorruptionError(f"the entries of {ENTRIES} are inconsistent, or are of a newer version: {error}") from error


async def check_store(storage: RemoteStorage) -> None:
    """Raise ConfigError when the store overlooks conditions: decisions of other control planes could be lost."""
    deadline = time.monotonic() + _CHECK_PATIENCE_S
    while True:
        try:
            if await _ignores_conditions(storage):
                raise ConfigError(f"remote_storage: {_UNCONDITIONAL}")
            return
        except RemoteStorageError:  # such as the 409 of AWS when control planes start together
            if time.monotonic() > deadline:
                raise
            await asyncio.sleep(_RETRY_S)


async def _ignores_conditions(storage: RemoteStorage, key: str = _CHECK_KEY) -> bool:
    text = b"a store that keeps this text does not replace objects when it must not"
    return await storage.put_new(key, text) and await storage.put_new(key, b"replaced")


class ControlLog:
    """One control plane's view of the control log: the state as far as it has read, and the way to change that state."""

    def __init__(self, storage: RemoteStorage, *, writer: str, now: Callable[[], float] = time.time) -> None:
        self.storage = storage
        self._writer = writer
        self._now = now
        self._document: Document = {}
        self._reading = asyncio.Lock()
        self._waiting: deque[Decision] = deque()
        self._deciding: asyncio.Task[None] | None = None
        self._pruning: asyncio.Task[None] | None = None
        self._reads_begun = self._last_read = 0
        self._had_patch = False  # the last batch of decisions
        self._prepared_until = -math.inf  # see ``prepare``
        self.number = 0  # of the last entry that is in the state
        self._last_id = ""  # of that entry
        self.recent: deque[tuple[int, Document]] = deque(maxlen=SNAPSHOT_EVERY)  #: the last entries, for log_repair.py
        self.differs = asyncio.Event()  #: set when the bucket is found to lack what was read
        #: What all entries so far make. Read only: it is replaced, never changed.
        self.state = State()
        self._read_at = time.monotonic()  # when the bucket last said that there is no further entry
        self._current_at = now()  # the same on the wall clock, which also counts the time that the host was suspended
        self.read_error = ""  #: of the last attempt since then
        self.store_problem = ""  #: why nothing can be decided, as of the last attempt
        self._late_reads: set[asyncio.Task[State]] = set()  # those for which ``read_soon`` has stopped waiting
        self.listeners: set[Callable[[], None]] = set()  #: called after each entry

    async def read(self) -> State:
        """Return the state with all entries that are in the bucket now. Raises RemoteStorageError.

        Callers share a read that began after their call. So a flood of requests, which anybody can send, costs one read after
        the other, and none waits for more than two. No read waits for a write.
        """
        begun = self._reads_begun
        async with self._reading:
            if self._last_read <= begun:
                self._reads_begun += 1
                await self._read_on()
                self._last_read = self._reads_begun
            return self.state

    async def read_soon(self, patience_s: float = READ_PATIENCE_S) -> State | None:
        """Read the state for a caller that can do with the cached ``state``.

        Return None if the bucket fails, or does not answer in time.

        A read that is late goes on, so the state also follows a slow bucket. Until it ends, no caller waits.
        """
        if self._late_reads:
            return None
        reading = asyncio.create_task(self.read())
        try:
            await asyncio.wait({reading}, timeout=patience_s)
        finally:
            if not reading.done():
                self._late_reads.add(reading)
                reading.add_done_callback(self._end_late_read)
        if not reading.done() or isinstance(reading.exception(), RemoteStorageError):  # ``read_error`` has it
            return None
        return reading.result()

    def _end_late_read(self, reading: asyncio.Task[State]) -> None:
        self._late_reads.discard(reading)
        if not reading.cancelled() and (error := reading.exception()):
            log.warning("using cached state up to control log entry %d: %s", self.number, error)

    @property
    def is_behind(self) -> bool:
        """Return whether the last read has failed or is late, so that ``state`` may be old."""
        return bool(self._late_reads or self.read_error)

    @property
    def is_silent(self) -> bool:
        """Return whether the bucket has stopped answering. The reconciler reads every 5 to 8 s."""
        return time.monotonic() > self._read_at + _SILENT_AFTER_S

    async def decide(self, what: str, change: Callable[[State], T], *, alone: bool = False) -> T:
        """Change the state, and return what ``change`` returns once the change is in the bucket.

        ``change`` gets a draft of the newest state to alter, and is called again on a newer one when another control plane was
        faster. It must not have other effects. What it raises ends the decision, and nothing changes. While it runs, ``state``
        is what its draft was made from. Concurrent decisions share an entry, unless they are to be ``alone``.
        Raises Undecided, and RemoteStorageError when the bucket cannot be read.
        """
        answer: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._waiting.append(Decision(what, change, alone, answer))
        if self._deciding is None or self._deciding.done():
            self._deciding = supervise("deciding", self._decide_waiting)
        return await answer

    async def _decide_waiting(self) -> None:
        while self._waiting:
            batch, failure = take_batch(self._waiting), None
            try:
                while not await self._commit(batch):
                    log.debug("another control plane has written entry %d first", self.number + 1)
            except Exception as error:
                failure = error
            for decision in batch:
                decision.deliver(failure)

    async def _look(self, *, checks_store: bool) -> tuple[bool, bool]:
        """Read on. Returns whether the log was seen to be the same, and whether the store was seen to obey conditions.

        These run side by side, to save round trips. Entries that the read brings name their predecessor, which continues the
        proof. Raises RemoteStorageError.
        """
        early = [self._check_conditions(self.number + 1)] if checks_store and self.storage.may_ignore_conditions else []
        read, is_same_log, *checked = await asyncio.gather(self.read(), self._is_same_log(), *early, return_exceptions=True)
        if isinstance(read, BaseException):
            raise read
        return is_same_log is True, checked == [None] or not self.storage.may_ignore_conditions

    async def prepare(self) -> State:
        """Read the state for a caller that is about to decide. One decision within a second then needs only its write.

        That write fails if the state is no longer the newest. Raises RemoteStorageError.
        """
        began = time.monotonic()
        if all(await self._look(checks_store=True)):
            self._prepared_until = began + _PREPARED_S
        return self.state

    async def _commit(self, batch: list[Decision]) -> bool:
        """Commit a batch of decisions. Return False if it must be retried, as when another control plane was faster."""
        is_prepared, self._prepared_until = time.monotonic() < self._prepared_until, -math.inf
        # A check of the store is billed as a write, so it runs early only while decisions do change something.
        is_same_log, is_checked = (True, True) if is_prepared else await self._look(checks_store=self._had_patch)
        state, number, last_id = self.state, self.number, self._last_id
        try:
            what, patch = apply_batch(batch, self._document, state, partial(setattr, self, "state"), is_newest=not is_prepared)
        finally:
            self.state = state
        self._had_patch = bool(patch)
        if not patch:
            return not is_prepared  # only a read shows that a refusal is right
        entry = {"id": str(uuid.uuid4()), "after": last_id, "at": self._now(), "by": self._writer, "what": what, "patch": patch}
        if not is_same_log and not await self._is_same_log():  # the first look may have been for a pruned entry
            raise self._another_log()
        return self.number == number and await self._write(number + 1, entry, is_checked=is_checked)

    async def _read_on(self) -> None:
        began_at = self._now()
        if self.number == 0 or self._may_be_pruned(self._current_at):
            await self._read_snapshot()
        ahead = 1
        while True:
            numbers = range(self.number + 1, self.number + 1 + ahead)
            entries = await asyncio.gather(*map(self._entry, numbers), return_exceptions=True)
            for number, entry in zip(numbers, entries, strict=True):
                if isinstance(entry, ObjectNotFound):
                    self._read_at, self._current_at, self.read_error = time.monotonic(), began_at, ""
                    return
                if isinstance(entry, BaseException):
                    self.read_error = str(entry)
                    raise entry
                self._append(number, entry)
            ahead = min(2 * ahead, _READ_AHEAD)

    def _may_be_pruned(self, since: float) -> bool:
        """Return whether entries that were written since then may be pruned already, so that a free number proves nothing."""
        return self._now() > since + KEPT_S / 2

    def _append(self, number: int, entry: Document) -> None:
        if number <= self.number:  # both the writer and a concurrent read bring it
            return
        if entry.get("after", self._last_id) != self._last_id:
            raise self._another_log()
        document = apply_patch(self._document, entry["patch"])
        self._advance(number, entry, document, _state(self.state, document, entry["patch"]))

    def _advance(self, number: int, entry: Document, document: Document, state: State) -> None:
        self._document, self.state, self.number, self._last_id = document, state, number, entry["id"]
        self.recent.append((number, entry))
        for listener in list(self.listeners):
            listener()

    async def _is_same_log(self) -> bool:
        """Return whether the log in the bucket is the one that was read."""
        number, expected = self.number, self._last_id
        try:
            return not number or bool((await self._entry(number))["id"] == expected)
        except ObjectNotFound:
            return False

    def _another_log(self) -> CorruptionError:
        self.differs.set()
        return CorruptionError(
            f"{entry_key(self.number)} is missing or has changed. Restart this control plane if the bucket was restored "
            "from a copy. If objects were deleted by mistake, keep it running: it writes the log again"
        )

    async def _entry(self, number: int) -> Document:
        return decode_object(entry_key(number), await self.storage.get(entry_key(number)))

    async def _write(self, number: int, entry: Document, *, is_checked: bool = False) -> bool:
        """Try to write the entry, and return whether it is now entry ``number``.

        Raises Undecided, whose text goes to all clients of the batch.
        """
        key, content = entry_key(number), encode_object(entry)
        deadline = time.monotonic() + _WRITE_PATIENCE_S
        while True:
            try:
                if not is_checked:
                    await self._check_conditions(number)
                is_checked = False
                if await self.storage.put_new(key, content):
                    break
                # a try whose answer was lost may have created it
                if await self.storage.get(key) == content:
                    break
                return False
            except (RemoteStorageError, ObjectNotFound) as error:
                if time.monotonic() > deadline:
                    raise Undecided(f"cannot confirm whether the write to the bucket succeeded: {error}") from error
                log.warning("%s: %s; retrying", entry["what"], error)
                await asyncio.sleep(_RETRY_S)
        if self._may_be_pruned(entry["at"]):
            self._current_at = entry["at"]
            raise Undecided("this control plane was suspended while it wrote to the bucket")
        self._append(number, entry)
        if number % SNAPSHOT_EVERY == 0:
            await self._write_snapshot()
        return True

    async def _check_conditions(self, number: int) -> None:
        """Raise Undecided if the object store ignores conditional writes. Also raises RemoteStorageError."""
        if self.storage.may_ignore_conditions:
            ignores = await _ignores_conditions(self.storage, f"{_CHECK_KEY}-{number % _CHECK_KEYS}")
            self.store_problem = _UNCONDITIONAL if ignores else ""
            if self.store_problem:
                raise Undecided(self.store_problem)

    # -- snapshots: where readers begin

    async def _read_snapshot(self) -> None:
        for key in reversed(await self.storage.list_keys(SNAPSHOTS)):
            if number_of(key) <= self.number:
                continue
            try:
                body = decode_object(key, await self.storage.get(key))
                entry = await self._entry(body["number"])
            except (CorruptionError, ObjectNotFound) as error:
                log.error("%s; reading the log from further back", error)
                continue
            if body["number"] > self.number:
                self.begin_at(body["number"], entry, body["document"])
            return

    @property
    def document(self) -> Document:
        """Return the state as JSON, for reading only."""
        return self._document

    def begin_at(self, number: int, entry: Document, document: Document) -> None:
        """Take the document as the state after entry ``number``, instead of reading up to there. Raises CorruptionError."""
        self._advance(number, entry, document, _state(State(), document, dict.fromkeys(document)))

    async def store_snapshot(self) -> None:
        """Store a snapshot of the current state. Raises RemoteStorageError."""
        body: dict[str, Any] = {"number": self.number, "document": self._document}
        await self.storage.put(f"{SNAPSHOTS}{self.number:012d}.json", encode_object(body))

    async def _write_snapshot(self) -> None:
        try:
            await self.store_snapshot()
        except RemoteStorageError as error:
            log.warning("no snapshot of the control log at entry %d: %s", self.number, error)
            return
        if self._pruning is None or self._pruning.done():
            self._pruning = supervise("deleting old snapshots", self._prune_snapshots)
            await asyncio.wait({self._pruning}, timeout=_PRUNING_PATIENCE_S)  # decisions wait meanwhile

    async def _prune_snapshots(self) -> None:
        try:
            await self.storage.delete((await self.storage.list_keys(SNAPSHOTS))[:-_SNAPSHOTS_KEPT])
        except RemoteStorageError as error:
            log.warning("could not delete old snapshots of the control log; retrying at the next snapshot: %s", error)
