"""Has each change of a timeline's layers verified (read/verification.py), and stops compaction when one is wrong.

Invariant: after a failure no layer is rewritten or removed until an operator resumes, also across restarts and failovers.
Flushes go on, each verified, because ingest needs them.
"""

import contextlib
import logging
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from neon_services.ground.errors import VerificationFailed
from neon_services.pageserver.layers.in_memory import InMemoryLayer
from neon_services.pageserver.layers.layer import Layer, run_to_end
from neon_services.pageserver.layers.layer_map import Draft, LayerMetadata, LayerView
from neon_services.pageserver.layers.layer_tree import LayerTree
from neon_services.pageserver.read.published_view import FileTable
from neon_services.pageserver.read.verification import Verification, Verified
from neon_services.pageserver.timeline.metrics import STORAGE_OPERATIONS
from neon_services.pageserver.timeline.uploads import TimelineUploads

log = logging.getLogger(__name__)

_NOTE = "failed_verification"  # in the index


def drafted(view: LayerView, listing: LayerTree[LayerMetadata], add: Sequence[Layer], remove: Sequence[Layer]) -> Draft:
    """Return a draft of a layer change, with the tables that readers in C will need already built."""
    draft = Draft(view, listing, add, remove)
    FileTable(draft.view)
    return draft


class Verifier:
    """Verifies the layer changes of one timeline, and remembers the first failure."""

    def __init__(self, timeline: Verified, uploads: TimelineUploads, index_notes: Mapping[str, Any]) -> None:
        self._timeline, self._uploads = timeline, uploads
        self.failure = str(index_notes.get(_NOTE, ""))  #: the first difference, if there was one
        uploads.on_wrong_index = self._fail

    def noted_in(self, index_notes: Mapping[str, Any]) -> dict[str, Any]:
        others = {name: note for name, note in index_notes.items() if name != _NOTE}
        return others | {_NOTE: self.failure} if self.failure else others

    def refuse_rewrites(self) -> None:
        """Raise VerificationFailed if compaction is stopped."""
        if self.failure:
            raise VerificationFailed(
                f"compaction of timeline {self._timeline} is stopped, see docs/operate/verification.md: {self.failure}"
            )

    async def resume(self) -> None:
        self.failure = ""
        self._uploads.upload([])
        await self._uploads.wait()

    async def flush(self, frozen: InMemoryLayer, add: Sequence[Layer]) -> None:
        layer_map = self._timeline.layer_map
        with self._verifying(add):
            draft = drafted(layer_map.view, layer_map.listing, add, ())
            await Verification(self._timeline, draft, frozen).of_change(add, ())

    async def change(self, add: Sequence[Layer], remove: Sequence[Layer]) -> Draft:
        """Verify a change of the layers, and return its draft."""
        layer_map = self._timeline.layer_map
        with self._verifying(add):
            make = partial(drafted, layer_map.view, layer_map.listing, add, remove)
            # layers all over the key space change many nodes of a large tree
            draft = await run_to_end(layer_map.environment.writers, make) if layer_map.view.layers.root.children else make()
            draft.rebase(layer_map.view)  # a flush may have moved rows from memory to a file meanwhile
            await Verification(self._timeline, draft).of_change(add, remove)
            self.refuse_rewrites()
        return draft

    async def detach(self) -> None:
        layer_map = self._timeline.layer_map
        with self._verifying(()):
            await Verification(self._timeline, Draft(layer_map.view, layer_map.listing, (), ())).of_detach()
            self.refuse_rewrites()

    @contextlib.contextmanager
    def _verifying(self, new: Sequence[Layer]) -> Iterator[None]:
        try:
            with STORAGE_OPERATIONS.labels("verify").time():
                yield
        except BaseException as error:
            if isinstance(error, VerificationFailed):
                self._fail(error)
            for layer in new:
                layer.close()
                self._timeline.layer_map.environment.disk.unlink(layer.path)
            raise

    def _fail(self, error: VerificationFailed) -> None:
        if not self.failure:
            self.failure = str(error)
            log.error("timeline %s: a result has failed verification, and compaction stops: %s", self._timeline, error)
            if self._uploads.remote_consistent_lsn:  # else the timeline is being created, and must get no index
                self._uploads.upload([])
