"""What must be true of the page store's objects in the bucket.

The requests of a process that died may take effect long afterwards, but not when the next process writes in the same
generation: only a new one protects from that.

Invariants that are checked here, at every change:
* an object never changes, except the index within one generation, and that never goes back;
* whatever the newest index of a timeline names is there, until somebody has asked for the timeline's deletion.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass

from neon_services.ground.ids import TimelineId
from neon_services.ground.lsn import Lsn
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.layers.remote_layout import layer_key, parse_index_generation
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.pageserver.remote.index_part import DELETED, IndexPart, lists_named
from neon_services.pageserver.remote.takeover import CLAIM
from simulation.bucket import Bucket, BucketFaults
from simulation.loop import Clock

Fail = Callable[..., None]


@dataclass(slots=True)
class _Index:
    generation: int
    lsn: Lsn
    named: frozenset[str]  # the keys of its layers and lists


class PageStoreBucket(Bucket):
    """The objects of one tenant."""

    def __init__(self, clock: Clock, rng: random.Random, faults: BucketFaults, fail: Fail) -> None:
        super().__init__(clock, rng, faults)
        self._fail = fail
        self._indexes: dict[str, _Index] = {}  # the newest one, by the prefix of the timeline
        self.indexes_with_lists = 0
        self.deleted: set[str] = set()  #: timelines whose deletion was asked for, by their prefix

    def store(self, key: str, content: bytes) -> None:
        """Store an object whose request has taken effect."""
        prefix, _, name = key.rpartition("/")
        generation = parse_index_generation(name)
        if content.startswith(DELETED):
            assert generation is not None
            if prefix in self._indexes and generation >= self._indexes[prefix].generation:
                del self._indexes[prefix]  # whoever made the timeline takes it back, and told nobody of it
        elif content == CLAIM:
            assert generation is not None
        elif generation is not None:
            self._check_index(prefix, generation, content, key)
        elif self.objects.get(key, content) != content:
            self._fail("objects never change", "%s was replaced by other bytes", key)
        super().store(key, content)

    def _check_index(self, prefix: str, generation: int, content: bytes, key: str) -> None:
        newest = self._indexes.get(prefix)
        if newest is not None and generation < newest.generation:
            return  # nobody reads it
        lists = {name: f"{prefix}/{name}" for name in lists_named(content)}
        if lost := set(lists.values()) - self.objects.keys():
            if prefix not in self.deleted:
                self._fail("an index names what is there", "%s names %s, which is not there", key, min(lost))
            return
        self.indexes_with_lists += bool(lists)
        index = IndexPart.parse(content, key, {name: self.objects[list_key] for name, list_key in lists.items()})
        if newest is not None and generation == newest.generation and index.disk_consistent_lsn < newest.lsn:
            self._fail("an index never goes back", "%s went from %x to %x", key, newest.lsn, index.disk_consistent_lsn)
        tenant, timeline = prefix.split("/")[1], prefix.split("/")[3]
        named = set(lists.values())
        for layer, metadata in index.layers.items():
            owner = LayerOwner(TenantShardId.parse(tenant), TimelineId.parse(timeline), metadata.generation)
            named.add(layer_key(owner, layer))
        missing = named - self.objects.keys()
        if missing and prefix not in self.deleted:
            self._fail("an index names what is there", "%s names %s, which is not there", key, min(missing))
        self._indexes[prefix] = _Index(generation, index.disk_consistent_lsn, frozenset(named))

    def replace_objects(self, objects: dict[str, bytes]) -> None:
        """The bucket is lost, and a restored one takes its place."""
        self.objects.clear()
        self._indexes.clear()
        for key in sorted(objects, key=lambda key: "index_part" in key):
            self.store(key, objects[key])

    def remove(self, keys: list[str]) -> None:
        """Objects are deleted."""
        for key in keys:
            prefix, _, name = key.rpartition("/")
            newest = self._indexes.get(prefix)
            generation = parse_index_generation(name)
            needed = newest is not None and (key in newest.named or (generation or -1) >= newest.generation)
            if needed and prefix not in self.deleted:
                self._fail("what the newest index names stays", "%s was deleted: %r", key, self.objects.get(key, b"")[:60])
        super().remove(keys)

    @property
    def newest_generation(self) -> int:
        """Return the highest generation that has written or claimed an index."""
        return max((parse_index_generation(key.rpartition("/")[2]) or 0 for key in self.objects), default=0)
