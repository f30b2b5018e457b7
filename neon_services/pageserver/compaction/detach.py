"""A branch becomes a timeline of its own: it gets images of all that it inherits, and its ancestor may go.

Invariant: whenever this is cut off, every read is answered as before. The images are in the bucket, and all reads that began
without them have ended, before the timeline and its index forget the ancestor. History from before the branch point stays the
ancestor's.
"""

import logging
from functools import partial

from neon_services.pageserver.compaction.compact_and_gc import maintain
from neon_services.pageserver.compaction.image_creation import partitions_of, write_images
from neon_services.pageserver.layers.layer import run_to_end
from neon_services.pageserver.layers.values import KEY_MAX, KEY_MIN
from neon_services.pageserver.timeline.inherited_settings import notes_of
from neon_services.pageserver.timeline.timeline import Timeline

log = logging.getLogger(__name__)

_PARTITIONS_AT_ONCE = 8


async def detach_from_ancestor(timeline: Timeline) -> None:
    """Make the timeline independent of its ancestor, and return when the index in the bucket says so."""
    ancestor = timeline.ancestor
    if ancestor is None:
        await timeline.uploads.wait()  # the index of a concurrent detach may still be on its way
        return
    await _inherit(timeline)
    await timeline.uploads.wait()
    # those that began without the images go on in the ancestor
    for reader in _with_branches(timeline):
        await reader.retention.reads_of_now_ended()
    await timeline.freeze_and_flush()  # who writes layers reads, too
    await timeline.verifier.detach()
    timeline.stand_alone(await notes_of(timeline))
    await timeline.uploads.wait()
    ancestor.branches.discard(timeline)
    log.info("timeline %s: no longer depends on its ancestor %s", timeline, ancestor)


def _with_branches(timeline: Timeline) -> list[Timeline]:
    """Return the timeline and all its descendants, which are the timelines whose reads may pass through it."""
    return [timeline, *(reader for branch in timeline.branches for reader in _with_branches(branch))]


async def _inherit(timeline: Timeline) -> None:
    """Write images of everything as of the branch point: older layers than any that the timeline has.

    It can take hours, and more space than the disk has. So each part is uploaded, and level 0 merged, before the next.
    """
    key = KEY_MIN
    while key < KEY_MAX:
        key = await timeline.rewrite_layers(partial(_inherit_from, key))
        await timeline.uploads.wait()
        is_due = timeline.layer_map.view.level0_count >= timeline.conf.integer("compaction_threshold")
        if key < KEY_MAX and is_due and timeline.conf.seconds("compaction_period"):
            await maintain(timeline)


async def _inherit_from(key: int, timeline: Timeline) -> int:
    """Write the inherited images of the next few partitions from ``key`` on, and return the key at which they end."""
    if timeline.ancestor is None:  # a request that came earlier has finished meanwhile
        return KEY_MAX
    present = await run_to_end(timeline.layer_map.environment.writers, partitions_of, timeline)
    for partition in [one for one in present if one.key_end > key][:_PARTITIONS_AT_ONCE]:
        # uncut, however large: what lies above has this key range
        await timeline.verify_and_replace(add=await write_images(timeline, key, partition.key_end, timeline.ancestor_lsn, 0))
        key = partition.key_end
    return key
