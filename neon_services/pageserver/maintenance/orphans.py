"""Objects of a timeline in the bucket that nobody will name again: earlier attachments, or processes, could not delete them.

Invariant: what the index named when the timeline was loaded is left alone, and so is what was written since: whoever takes it
out of the index deletes it. So nothing here depends on what happens meanwhile. A layer that is written again under the name of
one that is to be deleted stays (upload_queue.py).
"""

import logging

from neon_services.pageserver.layers.names import parse_layer_name
from neon_services.pageserver.layers.remote_layout import INDEX_NAME, parse_index_generation, timeline_prefix
from neon_services.pageserver.timeline.timeline import Timeline

log = logging.getLogger(__name__)


async def delete_unnamed_objects(timeline: Timeline) -> None:
    """Delete them, in the upload queue. The newest older index stays, for whoever has to mend a damaged one."""
    remote, own = timeline.layer_map.environment.remote, timeline.owner
    if remote is None:
        return
    prefix = timeline_prefix(own.shard, own.timeline_id)
    named = timeline.loaded_layers
    unnamed, indexes = [], []
    for key in await remote.list_keys(prefix):
        name = key.removeprefix(prefix)
        if name.startswith(INDEX_NAME):
            generation = parse_index_generation(name)
            if generation is not None and generation < own.generation:
                indexes.append((generation, key))
            continue
        try:
            layer, generation = parse_layer_name(name)
        except ValueError:
            continue  # not ours
        if generation is None or generation > own.generation or named.get(layer) == generation:
            continue
        if generation < own.generation or not timeline.uploads.may_be_ours(key):
            unnamed.append(key)
    unnamed += [key for _, key in sorted(indexes)[:-1]]
    timeline.uploads.delete_objects(unnamed)
    if unnamed:
        log.info("timeline %s: deleting %d orphaned objects of earlier attachments", timeline, len(unnamed))
