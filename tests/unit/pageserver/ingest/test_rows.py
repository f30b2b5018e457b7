"""Rows keep their bytes from a batch through the open layer into a file, whether the batch is copied, kept or thinned out."""

import random

import numpy as np

from neon_services.pageserver.ingest.rows import RowBuilder
from neon_services.pageserver.layers.delta import write_level0
from neon_services.pageserver.layers.in_memory import KEPT_BYTES_MIN, InMemoryLayer
from neon_services.pageserver.layers.values import WAL
from tests.unit.pageserver.layers.support import OWNER, THREADS, open_layer


async def test_large_and_small_batches_in_any_order(tmp_path):
    rng, layer, values = random.Random(1), InMemoryLayer(1), []
    for number in range(60):
        blob = rng.randbytes(rng.choice((5000, KEPT_BYTES_MIN)))
        rows = RowBuilder(blob)
        places = [(0, rng.choice((1000, len(blob)))), (len(blob) - 8, 8)] if number % 3 < 2 else []
        for offset, length in places * 2:  # two rows share each
            hi, lo, lsn, at = np.array([[0], [len(values)], [1], [offset]], np.uint64)
            rows.put_columns(hi, lo, lsn, WAL, at, length)
            values.append(blob[offset : offset + length])
        for size in rng.choices((0, 4, 8192, KEPT_BYTES_MIN), k=rng.randrange(3)):
            values.append(rng.randbytes(size))
            rows.put_image((0, len(values) - 1), 1, values[-1])
        batch = rows.finish()
        batch.check()
        layer.append(batch)
    layer.freeze(2)
    lo = np.arange(len(values), dtype=np.uint64)
    everything = (lo * 0, lo, lo * 0, lo * 0 + 2)
    found = layer.find(*everything)
    assert await layer.fetch(found.position, found.length) == values
    name, _ = write_level0(layer, tmp_path, OWNER, sync=False)
    file = open_layer(tmp_path / name.local(1), name)
    found = await file.find(*everything, THREADS)
    assert await file.fetch(found.position, found.length, THREADS) == values
    assert found.position[0] == found.position[2] and found.position[1] != found.position[3], "only large values are shared"
