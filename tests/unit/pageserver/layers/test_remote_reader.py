"""The requests that a layer in the bucket costs."""

import numpy as np

from neon_services.ground.remote_storage import LocalFsStorage
from neon_services.pageserver.layers.image import ImageLayerWriter
from neon_services.pageserver.layers.lru_cache import LruCache
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.remote_reader import RemoteLayerFile
from tests.unit.pageserver.layers.support import OWNER, THREADS

PAGES = 20_000


async def test_the_index_of_an_image_that_compresses_well_comes_with_its_directory(tmp_path, monkeypatch):
    name, remote, requests = LayerName.image(0, PAGES, 1), LocalFsStorage(tmp_path), []
    writer = ImageLayerWriter(tmp_path, name, OWNER, sync=False)
    for keys in np.arange(PAGES, dtype=np.uint64).reshape(-1, 1000):
        writer.add(np.zeros_like(keys), keys, [key.tobytes() * 1024 for key in keys])
    size, get = writer.finish(), remote.get
    monkeypatch.setattr(remote, "get", lambda *arguments: requests.append(arguments) or get(*arguments))
    key = name.local(OWNER.generation)
    file = await RemoteLayerFile.open_remote(remote, key, size, name, OWNER.timeline_id, LruCache(1 << 20), 1 << 18)
    assert len(requests) == 3, "header, tail, and what of index and directory is in front of that"
    blocks = list(range(len(file.directory.index_offset)))
    assert len(await file.stored_blocks(1, blocks, THREADS)) == -(-PAGES // 512) and len(requests) == 3
