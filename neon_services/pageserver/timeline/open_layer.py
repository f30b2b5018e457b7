"""The open layer, which takes in what is ingested, and the rule by which it is frozen.

Invariant: layers follow each other without gap or overlap, and no boundary falls inside one LSN: a layer is frozen at
``last_record_lsn + 1``, where the next one begins.
"""

import math
import time

from neon_services.ground.lsn import Lsn
from neon_services.pageserver.layers.in_memory import InMemoryLayer
from neon_services.pageserver.layers.values import ValueBatch
from neon_services.pageserver.location_config import TenantConf

#: After a compute's stop. Until the layer is uploaded, safekeepers keep the timeline active, with its files and connections.
STOPPED_S = 15.0


class OpenLayer:
    """The newest layer of a timeline."""

    def __init__(self, start_lsn: Lsn) -> None:
        self.start_lsn = start_lsn
        self.layer: InMemoryLayer | None = None  #: None: the WAL since ``start_lsn`` has had no values for this shard
        self._open_since = time.monotonic()
        self.stopped_at = math.inf  #: when the last rows came, if they marked a clean stop

    def append(self, batch: ValueBatch) -> int:
        """Add rows, all at or above ``start_lsn``, and return the memory that the layer now takes."""
        if self.layer is None:
            self.layer = InMemoryLayer(self.start_lsn)
            self._open_since = time.monotonic()
        self.layer.append(batch)
        self.stopped_at = math.inf
        return self.layer.memory_bytes

    def is_due(self, last_record_lsn: Lsn, conf: TenantConf, shard_count: int, more_bytes: int = 0) -> bool:
        """Whether to freeze, by Neon's rule: after so much WAL of the whole tenant, at this size, or at this age."""
        distance = conf.integer("checkpoint_distance")
        if last_record_lsn - self.start_lsn >= distance * max(1, shard_count):
            return True
        if self.layer is not None and self.layer.size + more_bytes >= distance:
            return True
        if self.layer is not None and not more_bytes and time.monotonic() >= self.stopped_at + STOPPED_S:
            return True
        return time.monotonic() - self._open_since >= conf.seconds("checkpoint_timeout")

    def freeze(self, last_record_lsn: Lsn) -> InMemoryLayer | None:
        """End the layer after this record and begin the next one; None when nothing was ingested since the last time.

        The frozen layer may be empty: flushing it moves ``disk_consistent_lsn`` over WAL that had no values for this shard.
        """
        end_lsn = Lsn(last_record_lsn + 1)
        if end_lsn <= self.start_lsn:
            return None
        frozen = self.layer or InMemoryLayer(self.start_lsn)
        frozen.freeze(end_lsn)
        self.start_lsn, self.layer, self._open_since = end_lsn, None, time.monotonic()
        return frozen
