"""Small layer files."""

import random
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np

from neon_services.ground.ids import TenantId, TimelineId
from neon_services.pageserver.layers.delta import write_level0
from neon_services.pageserver.layers.image import ImageLayerWriter
from neon_services.pageserver.layers.in_memory import InMemoryLayer
from neon_services.pageserver.layers.lru_cache import LruCache
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.layers.reader import LayerFile
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.pageserver.layers.values import KEY_MAX, ValueBatch

OWNER = LayerOwner(TenantShardId(TenantId.generate()), TimelineId.generate(), 1)
THREADS = ThreadPoolExecutor(1)


def open_layer(path: Path, name: LayerName) -> LayerFile:
    return LayerFile.open(path, name, OWNER.timeline_id, LruCache(1 << 20), LruCache(4))


def random_layer(rng: random.Random, rows: int, keys: int) -> tuple[InMemoryLayer, list[tuple[int, int, int, int, bytes]]]:
    layer = InMemoryLayer(100)
    everything = []
    lsn = 100
    while rows > 0:
        count = min(rows, 300)
        batch = []
        for _ in range(count):
            lsn += rng.randrange(2)
            value = rng.randbytes(rng.choice([0, 3, 60, 700])) if rng.random() < 0.9 else bytes(8192)
            batch.append((rng.randrange(3), rng.randrange(keys), lsn, rng.randrange(5), value))
        layer.append(ValueBatch.build(batch))
        everything += batch
        rows -= count
    layer.freeze(lsn + 1)
    return layer, everything


def small_files(tmp_path: Path) -> list[tuple[LayerName, Path]]:
    layer, _ = random_layer(random.Random(9), 60, 10)
    delta, _ = write_level0(layer, tmp_path, OWNER, sync=False)
    image = LayerName.image(0, KEY_MAX, 500)
    writer = ImageLayerWriter(tmp_path, image, OWNER, sync=False)
    writer.add(np.zeros(3, np.uint64), np.arange(3, dtype=np.uint64), [b"\x07" * 8192, b"", random.Random(1).randbytes(600)])
    writer.finish()
    return [(name, tmp_path / name.local(1)) for name in (delta, image)]
