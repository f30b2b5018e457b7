"""``pageserver.layers.block_cache`` of release 0.1.0."""

from collections.abc import Hashable
from typing import Any

from neon_services.pageserver.layers.lru_cache import LruCache


class BlockCache(LruCache):
    """An ``LruCache`` whose sizes are bytes."""

    def __init__(self, capacity_bytes: int) -> None:
        super().__init__(capacity_bytes)

    @property
    def capacity_bytes(self) -> int:
        return self.capacity

    @capacity_bytes.setter
    def capacity_bytes(self, capacity_bytes: int) -> None:
        self.capacity = capacity_bytes

    @property
    def used_bytes(self) -> int:
        return self.used

    def put(self, key: Hashable, block: Any, size: int = 1) -> None:
        """Keep a block of ``size`` bytes."""
        super().put(key, block, size)
