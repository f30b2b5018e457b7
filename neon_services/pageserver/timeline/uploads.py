"""A timeline's side of remote storage: what is uploaded when, and how far remote storage has come.

Invariants:
* ``remote_consistent_lsn`` is raised only when an index that covers it has been uploaded;
* safekeepers are told of it (``remote_consistent_lsn_visible``) only once this node's generation was still the newest
  afterwards: a newer attachment does not read what an older one uploads, so it still needs that WAL. The control plane says so,
  and where there is none, the bucket.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path

from neon_services.ground.errors import CorruptionError, NeonError, VerificationFailed
from neon_services.ground.lsn import INVALID_LSN, Lsn
from neon_services.ground.supervision import report_failure
from neon_services.pageserver.layers.check import Damage, find_local_damage
from neon_services.pageserver.layers.layer import Layer, run_to_end
from neon_services.pageserver.layers.layer_map import LayerMap
from neon_services.pageserver.layers.names import parse_layer_name
from neon_services.pageserver.remote.index_copies import IndexCopies
from neon_services.pageserver.remote.index_part import IndexPart
from neon_services.pageserver.remote.layer_lists import LayerList
from neon_services.pageserver.remote.upload_queue import UploadQueue
from neon_services.pageserver.timeline.lsn_waiters import LsnWaiters

_SMALL_BYTES = 16 << 20


class TimelineUploads:
    """Uploads the layers and the index of one timeline. Without a remote storage (tests) it does nothing."""

    def __init__(self, layer_map: LayerMap, current_index: Callable[[], IndexPart], *, needs_validation: bool) -> None:
        self._layer_map = layer_map
        self._current_index = current_index
        self._needs_validation = needs_validation
        self._queue: UploadQueue | None = None
        self._remote_consistent = LsnWaiters(INVALID_LSN)
        self._validated_lsn = INVALID_LSN
        #: The keys of objects that a scrub could not repair, each "missing" or "corrupt".
        self.lost: dict[str, str] = {}
        self.on_wrong_index: Callable[[VerificationFailed], None] = lambda _: None
        self.index_lists: tuple[str, ...] = ()  #: the layer lists that the index in remote storage names

    # -- positions

    @property
    def remote_consistent_lsn(self) -> Lsn:
        """Return the LSN up to which all data is in remote storage and in an uploaded index (Neon's "projected" value)."""
        return self._remote_consistent.lsn

    @property
    def remote_consistent_lsn_visible(self) -> Lsn:
        """Return the remote consistent LSN that safekeepers may be told: the generation was validated after its upload."""
        return self._validated_lsn

    def validated(self, lsn: Lsn) -> None:
        """Record that this generation was still the newest after ``remote_consistent_lsn`` had reached ``lsn``."""
        self._validated_lsn = max(self._validated_lsn, lsn)

    @property
    def superseded(self) -> bool:
        """Whether a newer attachment has been seen in remote storage: it does not read what this one writes."""
        return self._queue is not None and self._queue.superseded

    @property
    def consecutive_failures(self) -> int:
        return 0 if self._queue is None else self._queue.failures

    # -- life

    def set_mode(self, *, may_upload: bool, may_delete: bool) -> None:
        """Follow the tenant's attach mode. Nothing is queued before the first call; later, what may not be done waits."""
        environment, owner = self._layer_map.environment, self._layer_map.owner
        if environment.remote is None:
            return
        if self._queue is None:
            self._queue = UploadQueue(
                environment.remote,
                owner,
                self.index_is_uploaded,
                environment.writes,
                check=self._check,
                disk=environment.disk,
                keep_index=self._keep_index,
                on_wrong_index=self.on_wrong_index,
            )
        self._queue.allow_deletions(may_delete)
        if may_upload:
            self._queue.start()
        else:
            self._queue.pause()

    @property
    def paused(self) -> bool:
        """Whether the attach mode forbids uploads."""
        return self._queue is not None and self._queue.paused

    async def stop(self, reason: NeonError) -> None:
        """Upload nothing more; waiters get the reason."""
        self._remote_consistent.close(reason)
        if self._queue is not None:
            await self._queue.stop()

    # -- work

    def upload(self, layers: Iterable[Layer]) -> None:
        """Upload new layers and then the index that names them."""
        if self._queue is not None:
            for layer in layers:
                self._queue.upload_layer(layer.remote_key, layer.path)
            self._queue.upload_index(self._current_index())

    def rewrite_index(self) -> None:
        """Upload the index, relying on no part of it that is in remote storage."""
        if self._queue is not None:
            self._queue.distrust_lists()
        self.upload([])

    async def first_index(self) -> None:
        """Return as soon as the bucket has it, which is one request before ``wait`` returns."""
        if self._queue is not None:
            await self._queue.has_index.wait()

    async def wait(self, timeout_s: float | None = None) -> None:
        """Return when all layers and indexes that exist by now are in remote storage.

        Raises NeonError when uploads are paused, UploadTimeout, Cancelled.
        """
        if self.paused:
            raise NeonError(f"timeline {self._layer_map.owner} uploads nothing: its tenant is attached in mode AttachedStale")
        if self._queue is not None:
            await self._queue.wait_done(timeout_s)

    async def wait_lsn(self, lsn: Lsn, timeout_s: float = 3600.0) -> None:
        """Return when ``remote_consistent_lsn >= lsn``. Raises LsnTimeout."""
        await self._remote_consistent.wait(lsn, timeout_s, f"upload of timeline {self._layer_map.owner}")

    def delete(self, layers: Iterable[Layer]) -> None:
        """Delete layers that have left the timeline, each when its last reader has ended."""
        for layer in layers:
            layer.when_unused(self._delete_object)

    def may_be_ours(self, key: str) -> bool:
        """Return whether this attachment may have written the layer since the timeline was loaded."""
        written = None if self._queue is None else self._queue.written
        return written is None or key in written

    def delete_objects(self, keys: Iterable[str]) -> None:
        """Delete objects of which there is no local file."""
        for key in keys:
            self._delete_object(key, self._layer_map.directory / "none")

    def _delete_object(self, key: str, path: Path) -> None:
        self.lost.pop(key, None)
        if self._queue is None:
            self._layer_map.environment.disk.unlink(path)
        else:
            self._queue.delete(key, path)

    async def _keep_index(self, content: bytes, lists: Sequence[LayerList]) -> None:
        environment, owner = self._layer_map.environment, self._layer_map.owner
        copies = IndexCopies(self._layer_map.directory.parent.parent, environment.disk)
        try:
            await run_to_end(None, partial(copies.write, owner.timeline_id, content, lists, sync=environment.sync))
        except OSError as error:  # uploads must go on: they are what frees a full disk
            report_failure("copying an index to the disk", error, subject=f"timeline {owner}")

    async def _check(self, path: Path) -> None:
        environment = self._layer_map.environment
        name, _ = parse_layer_name(path.name)
        # readers must not stand behind it, nor a small layer behind other tenants' flushes
        threads = environment.writers if (environment.disk.size_of(path) or 0) > _SMALL_BYTES else None
        try:
            damage = await run_to_end(
                threads, find_local_damage, environment.disk, path, name, self._layer_map.owner.timeline_id
            )
        except FileNotFoundError:
            damage = [Damage("it is missing", name)]
        if damage:
            raise CorruptionError(
                f"layer file {path} was never uploaded and is corrupt: {damage[0].what}. Safekeepers still have its WAL, "
                "which is read again after a restart of the pageserver"
            )

    def index_is_uploaded(self, index: IndexPart, newest: bool) -> None:
        """Record that an index is in remote storage.

        ``newest`` says that the tenant has no attachment with a newer generation.
        """
        self._layer_map.mark_uploaded(index.layers)
        self.index_lists = index.lists
        self._remote_consistent.advance(index.disk_consistent_lsn)
        if newest and not self._needs_validation:
            self.validated(index.disk_consistent_lsn)
