"""The upload queue of one timeline.

Invariants: an object is uploaded before an index that names it, and is deleted only after an index that does not name it
was uploaded, and an older index never lands after a newer one. Within that, layers are uploaded in parallel and indexes
coalesce: each round takes all that is queued, uploads its layers, then the newest of its indexes, then releases its deletions.

A task of its own carries out the released deletions, so a store that refuses or stalls them holds up no upload. The exception
is a layer that is written again under a key whose deletion is in flight: it waits for the end of that one request.

Nothing is deleted once a newer attachment of the tenant has written an index: what ours does not need any more, its may name.

A layer that was damaged on the disk is not uploaded: safekeepers would then drop the only good copy, its WAL.

Failures are retried for ever with back-off: the object store being away stops nothing but the progress of
``remote_consistent_lsn``, which keeps the WAL on the safekeepers. A round that fails in an unforeseen way is restarted.
"""

import asyncio
import contextlib
import itertools
import logging
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from neon_services.ground import backoff
from neon_services.ground.disk import REAL_DISK, Disk
from neon_services.ground.errors import Cancelled, ClusterTakenOver, CorruptionError, NeonError, VerificationFailed
from neon_services.ground.remote_storage import RemoteStorage, RemoteStorageError
from neon_services.ground.supervision import supervise
from neon_services.pageserver.layers.layer_tree import LayerTree
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.layers.remote_layout import index_key, timeline_prefix
from neon_services.pageserver.layers.remote_writes import RemoteWrites
from neon_services.pageserver.remote.index_check import verify_index
from neon_services.pageserver.remote.index_part import IndexPart, newest_generation
from neon_services.pageserver.remote.layer_lists import LayerList, Listing, entries_after, extended

log = logging.getLogger(__name__)

_PARALLEL_UPLOADS = 4
_BACKOFF_MIN_S = 0.1
_BACKOFF_MAX_S = 10.0
_WARN_AFTER = 3
_WRITTEN_MAX = 10_000
_DELETION_PATIENCE_S = 10.0
#: A large index without lists is uploaded no faster, except during ``wait_done``.
INDEX_BYTES_PER_S = 256 << 10
_LARGE_INDEX_LAYERS = 200

T = TypeVar("T")


class UploadTimeout(NeonError):
    """Remote storage has not taken everything in time."""


@dataclass(slots=True)
class _Round:
    layers: list[tuple[str, Path]] = field(default_factory=list)
    index: IndexPart | None = None
    deletions: list[tuple[str, Path | None]] = field(default_factory=list)

    def __bool__(self) -> bool:
        return bool(self.layers or self.index is not None or self.deletions)

    def followed_by(self, later: "_Round") -> "_Round":
        """Combine this round and a later one into a single round."""
        deletions = _without(self.deletions, later.layers) + later.deletions
        return _Round(self.layers + later.layers, later.index or self.index, deletions)


def _without(deletions: list[tuple[str, Path | None]], layers: list[tuple[str, Path]]) -> list[tuple[str, Path | None]]:
    """The deletions that are still right when these layers are uploaded after them."""
    uploaded = {key for key, _ in layers}
    return [(key, path) for key, path in deletions if key not in uploaded]


def _encode(index: IndexPart, lists: list[LayerList], generation: int) -> tuple[bytes, list[LayerList], bytes | None]:
    """The content of the index, the lists that it names, and the content of the last one if that is new."""
    layers = index.layers if isinstance(index.layers, LayerTree) else Listing().changed(index.layers.items())
    if 0 < index.own_entries_max < len(layers):
        lists, new_list = extended(lists, layers, index.own_entries_max, generation)
        content = index.to_json_with_lists([one.name for one in lists], entries_after(lists, layers))
    else:
        content, lists, new_list = index.to_json(), [], None
    verify_index(layers, content, lists, new_list)
    return content, lists, new_list


class UploadQueue:
    """Uploads and deletions of one timeline in one generation."""

    def __init__(
        self,
        remote: RemoteStorage,
        owner: LayerOwner,
        on_index_uploaded: Callable[[IndexPart, bool], None],
        writes: RemoteWrites,
        *,
        check: Callable[[Path], Coroutine[Any, Any, None]],
        may_delete: bool = True,
        disk: Disk = REAL_DISK,
        keep_index: Callable[[bytes, Sequence[LayerList]], Coroutine[Any, Any, None]] | None = None,
        on_wrong_index: Callable[[VerificationFailed], None] = lambda _: None,
    ) -> None:
        self._on_wrong_index = on_wrong_index
        self._remote = remote
        self._disk = disk
        self._generation = owner.generation
        self._index_key = index_key(owner)
        self._prefix = timeline_prefix(owner.shard, owner.timeline_id)
        self._lists: list[LayerList] = []  # that the last uploaded index names
        self._distrusted: set[str] = set()  # names of lists that may be lost
        self._newest_generation = partial(newest_generation, remote, owner)
        self._on_index_uploaded = on_index_uploaded
        self._writes = writes
        self._check = check  # raises CorruptionError for a layer file that is not as it was written
        self._keep_index = keep_index  # is given each index that was uploaded, before anything relies on that
        self._name = str(owner)
        self._may_delete = may_delete
        self._queued = _Round()
        self._released: dict[str, int] = {}  # keys that may be deleted, each with the ``_scheduled`` of its round
        self._in_flight: set[str] = set()  # keys of the deletion request that is under way
        self.has_index = asyncio.Event()  #: set when the bucket has one of this queue, before the check of the generation
        self._wake = asyncio.Event()
        self._wake_deletions = asyncio.Event()
        self._awaited = asyncio.Event()  # ``wait_done`` waits for what is queued
        self._next_round_at = 0.0  # by the loop's clock
        self._scheduled = 0  # operations so far
        self._done = 0  # operations done, in the order in which they were scheduled
        self._progress = asyncio.Condition()  # notified when a round or an attempt to delete ends, and when the queue stops
        self._tasks: list[asyncio.Task[None]] = []
        self._running = asyncio.Event()
        self._stopped = False
        self.superseded = False  #: a newer attachment of the tenant has written an index
        self._upload_failures = self._deletion_failures = 0
        #: Keys of all layers and lists that were ever scheduled; None: they were too many to remember.
        self.written: set[str] | None = set()

    def start(self) -> None:
        """Begin or go on to work; without this (attach mode Stale) operations only queue."""
        self._running.set()
        if not self._tasks and not self._stopped:
            self._tasks.append(supervise("uploads", self._work, subject=self._name))
            self._tasks.append(supervise("deletions", self._work_on_deletions, subject=self._name))

    @property
    def failures(self) -> int:
        """Failed attempts since the last upload that worked, plus those since the last deletion that worked."""
        return self._upload_failures + self._deletion_failures

    def allow_deletions(self, allowed: bool) -> None:
        """Allow or hold back deletions. In attach mode Multi they wait until the mode is Single."""
        self._may_delete = allowed
        self._wake_deletions.set()

    def pause(self) -> None:
        """Begin no further operation until ``start``: another node may be the writer now."""
        self._running.clear()

    @property
    def paused(self) -> bool:
        return not self._running.is_set()

    # -- scheduling

    def upload_layer(self, key: str, path: Path) -> None:
        """Upload a layer file."""
        layer = [(key, path)]
        self._queued.deletions = _without(self._queued.deletions, layer)
        self._released.pop(key, None)
        self._queued.layers += layer
        self._note_written(key)
        self._notify()

    def _note_written(self, key: str) -> None:
        if self.written is not None:
            self.written.add(key)
            if len(self.written) > _WRITTEN_MAX:
                self.written = None

    def distrust_lists(self) -> None:
        """The next index names none of the lists that have been uploaded so far."""
        self._distrusted = {one.name for one in self._lists}

    def upload_index(self, index: IndexPart) -> None:
        """Upload this index."""
        self._queued.index = index
        self._notify()

    def delete(self, key: str, path: Path) -> None:
        """Delete an object that the last scheduled index does not name, and its local file."""
        self._queued.deletions.append((key, path))
        self._notify()

    def _notify(self) -> None:
        self._scheduled += 1
        self._wake.set()

    @property
    def pending(self) -> bool:
        """Whether an upload is queued or under way."""
        return self._done < self._scheduled

    async def wait_done(self, timeout_s: float | None = None) -> None:
        """Return when all that is scheduled by now is uploaded. Raises UploadTimeout, or Cancelled when the queue is stopped.

        It also waits for the deletions, but not after one has failed, and for ``_DELETION_PATIENCE_S`` at most.
        """
        scheduled, now = self._scheduled, asyncio.get_running_loop().time
        began = now()
        if self._queued:
            self._awaited.set()
        try:
            async with asyncio.timeout(timeout_s), self._progress:
                await self._progress.wait_for(lambda: self._done >= scheduled or self._stopped)
        except TimeoutError:
            raise UploadTimeout(f"uploads of {self._name} have not ended within {timeout_s:g} s") from None
        if self._done < scheduled:
            raise Cancelled(f"the upload queue of {self._name} is stopped")

        def settled() -> bool:
            cannot_go_on = self._stopped or self.paused or not self._may_delete or self._deletion_failures > 0
            return cannot_go_on or all(released > done for released in self._released.values())

        done = self._done
        patience_s = _DELETION_PATIENCE_S if timeout_s is None else min(_DELETION_PATIENCE_S, began + timeout_s - now())
        with contextlib.suppress(TimeoutError):  # they go on in the background
            async with asyncio.timeout(patience_s), self._progress:
                await self._progress.wait_for(settled)

    async def stop(self) -> None:
        """Begin nothing more; what is not uploaded yet is uploaded after the next start, from WAL or from local files."""
        self._stopped = True
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        async with self._progress:
            self._progress.notify_all()

    # -- working

    async def _work(self) -> None:
        while True:
            while self._queued:
                if asyncio.get_running_loop().time() < self._next_round_at:
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout_at(self._next_round_at):
                            await self._awaited.wait()
                self._awaited.clear()
                await self._carry_out_round()
            self._wake.clear()
            await self._wake.wait()

    async def _carry_out_round(self) -> None:
        current, self._queued = self._queued, _Round()
        scheduled = self._scheduled
        obsolete = {key for key, _ in current.deletions}  # the newest index does not name them
        current.layers = [(key, path) for key, path in current.layers if key not in obsolete]
        try:
            await self._upload_layers(current.layers)
            current.layers = []
            if current.index is not None:
                current.deletions += [(key, None) for key in await self._upload_index(current.index)]
                current.index = None
            for key, path in _without(current.deletions, self._queued.layers):
                if path is not None:
                    self._disk.unlink(path)  # now, or a store that deletes nothing would fill the disk
                self._released[key] = scheduled
                self._wake_deletions.set()
        except BaseException:
            self._queued = current.followed_by(self._queued)  # what is left of it
            raise
        self._upload_failures = 0
        async with self._progress:
            self._done = scheduled
            self._progress.notify_all()

    async def _upload_index(self, index: IndexPart) -> list[str]:
        """Upload the index, with a new layer list if one is due.

        Return the keys of the lists that the index no longer names.
        """
        usable = [] if any(one.name in self._distrusted for one in self._lists) else self._lists
        encode = partial(_encode, index, usable, self._generation)
        try:
            is_large = len(index.layers) >= _LARGE_INDEX_LAYERS
            content, lists, new_list = await asyncio.to_thread(encode) if is_large else encode()
        except VerificationFailed as error:
            self._on_wrong_index(error)
            raise
        names = tuple(one.name for one in lists)
        if new_list is not None:
            self._note_written(key := self._prefix + names[-1])
            await self._write("list of layers", partial(self._remote.put, key, new_list))
        await self._write("index", partial(self._remote.put, self._index_key, content))
        self.has_index.set()
        if len(content) > INDEX_BYTES_PER_S:
            self._next_round_at = asyncio.get_running_loop().time() + len(content) / INDEX_BYTES_PER_S
        if self._keep_index is not None:
            await self._keep_index(content, lists)
        self._on_index_uploaded(replace(index, lists=names), await self._is_ours())
        before, self._lists = self._lists, lists
        return [self._prefix + one.name for one in before if one.name not in names]

    async def _work_on_deletions(self) -> None:
        while True:
            while not (self._released and self._may_delete):
                self._wake_deletions.clear()
                await self._wake_deletions.wait()
            try:
                await self._delete_released()
                self._deletion_failures = 0
            except (RemoteStorageError, ClusterTakenOver, OSError) as error:
                self._deletion_failures += 1
                if self._deletion_failures >= _WARN_AFTER:
                    log.warning(
                        "deleting %d objects of %s failed %d times, retrying; uploads continue: %s",
                        len(self._released), self._name, self._deletion_failures, error,
                    )  # fmt: skip
            except Exception:
                self._deletion_failures += 1
                raise
            finally:
                self._in_flight = set()
                async with self._progress:
                    self._progress.notify_all()
            if self._deletion_failures:
                await asyncio.sleep(backoff.delay_s(self._deletion_failures, _BACKOFF_MIN_S, _BACKOFF_MAX_S))

    async def _delete_released(self) -> None:
        """Make one attempt to delete the released objects."""
        # only what was released before the look at the generation: a newer attachment has read those indexes
        checked = dict(self._released)
        ours = await self._is_ours()
        await self._running.wait()
        if not self._may_delete:
            return
        keys = [key for key, released in checked.items() if self._released.get(key) == released]
        if ours and keys:
            self._in_flight = set(keys)
            await self._writes.carry_out(self._index_key, self._remote.delete(keys))
        for key in keys:
            if self._released.get(key) == checked[key]:
                del self._released[key]

    async def _is_ours(self) -> bool:
        """Whether no newer attachment of the tenant has written an index yet."""
        if not self.superseded:
            failures = self._upload_failures
            newest = await self._retry("check of the generation", self._newest_generation)
            self._upload_failures = min(self._upload_failures, failures)  # those of this check are over
            if newest > self._generation:
                self.superseded = True
                log.error(
                    "%s is attached elsewhere with generation %d, here with %d: this pageserver no longer deletes objects "
                    "or reports to safekeepers; detach it here",
                    self._name, newest, self._generation,
                )  # fmt: skip
        return not self.superseded

    async def _upload_layers(self, layers: list[tuple[str, Path]]) -> None:
        slots = asyncio.Semaphore(_PARALLEL_UPLOADS)

        async def store(key: str, path: Path) -> None:
            await self._check(path)
            await self._remote.put_file(key, path)

        async def upload(key: str, path: Path) -> None:
            async with self._progress:
                await self._progress.wait_for(lambda: key not in self._in_flight)
            async with slots:
                await self._write(f"layer {path.name}", lambda: store(key, path))

        async with asyncio.TaskGroup() as group:
            for key, path in layers:
                group.create_task(upload(key, path))

    async def _write(self, what: str, operation: Callable[[], Coroutine[Any, Any, None]]) -> None:
        await self._retry(what, lambda: self._writes.carry_out(self._index_key, operation()))
        self._upload_failures = 0

    async def _retry(self, what: str, operation: Callable[[], Coroutine[Any, Any, T]]) -> T:
        for attempt in itertools.count(1):
            await self._running.wait()
            try:
                return await operation()
            except (RemoteStorageError, CorruptionError, ClusterTakenOver, OSError) as error:
                self._upload_failures += 1
                if attempt >= _WARN_AFTER:
                    log.warning("upload of %s of %s failed %d times, retrying: %s", what, self._name, attempt, error)
            except Exception:
                self._upload_failures += 1
                raise
            await asyncio.sleep(backoff.delay_s(attempt, _BACKOFF_MIN_S, _BACKOFF_MAX_S))
        raise AssertionError("unreachable")
