"""Objects of a timeline in the bucket that nobody will name again: earlier attachments, or processes, could not delete them.

Invariant: what the index named when the timeline was loaded is left alone, and so is what was written since: whoever takes it
out of the index deletes it. So nothing here depends on what happens meanwhile. A layer that is written again under the name of
one that is to be deleted stays (upload_queue.py).
"""

import asyncio
import logging

from neon_services.pageserver.layers.names import parse_layer_name
from neon_services.pageserver.layers.remote_layout import parse_index_generation, timeline_prefix
from neon_services.pageserver.remote.layer_lists import parse_list_generation
from neon_services.pageserver.timeline.timeline import Timeline

log = logging.getLogger(__name__)

_FEW_KEYS = 200  # more are looked through in a thread


async def delete_unnamed_objects(timeline: Timeline) -> None:
    """Delete the timeline's orphaned objects through the upload queue.

    The newest older index stays with its lists, for the repair of a corrupt index.
    """
    remote, own = timeline.layer_map.environment.remote, timeline.owner
    if remote is None:
        return
    keys = await remote.list_keys(timeline_prefix(own.shard, own.timeline_id))
    found = await asyncio.to_thread(_not_loaded, timeline, keys) if len(keys) > _FEW_KEYS else _not_loaded(timeline, keys)
    unnamed = [key for generation, key in found if generation < own.generation or not timeline.uploads.may_be_ours(key)]
    timeline.uploads.delete_objects(unnamed)
    if unnamed:
        log.info("timeline %s: deleting %d orphaned objects of earlier attachments", timeline, len(unnamed))


def _not_loaded(timeline: Timeline, keys: list[str]) -> list[tuple[int, str]]:
    """The objects up to our generation that the loaded index does not name, each with its generation."""
    own, named = timeline.owner.generation, timeline.loaded_layers
    layers, indexes, lists = [], [], []
    for key in keys:
        name = key.rpartition("/")[2]
        if (generation := parse_index_generation(name)) is not None:
            if generation < own:
                indexes.append((generation, key))
        elif (generation := parse_list_generation(name)) is not None:
            if name not in timeline.loaded_lists:
                lists.append((generation, key))
        else:
            try:
                layer, generation = parse_layer_name(name)
            except ValueError:
                continue  # not ours
            if generation is not None and named.get(layer) != generation:
                layers.append((generation, key))
    kept, _ = max(indexes, default=(None, ""))
    return [x for x in (*layers, *(x for x in (*sorted(indexes), *lists) if x[0] != kept)) if x[0] <= own]
