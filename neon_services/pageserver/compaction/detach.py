"""A branch becomes a timeline of its own: it gets images of all that it inherits, and its ancestor may go.

Invariant: whenever this is cut off, every read is answered as before. The images are in the bucket, and all reads that began
without them have ended, before the timeline and its index forget the ancestor. History from before the branch point stays the
ancestor's.
"""

import logging

from neon_services.pageserver.compaction.image_creation import partitions_of, remove_files, write_images
from neon_services.pageserver.timeline.inherited_settings import notes_of
from neon_services.pageserver.timeline.timeline import Timeline

log = logging.getLogger(__name__)


async def detach_from_ancestor(timeline: Timeline) -> None:
    """Return when the timeline needs no other one any more; at once when it has no ancestor."""
    ancestor = timeline.ancestor
    if ancestor is None:
        return
    await timeline.rewrite_layers(_inherit)
    await timeline.uploads.wait()
    # those that began without the images go on in the ancestor
    for reader in _with_branches(timeline):
        await reader.retention.reads_of_now_ended()
    await timeline.freeze_and_flush()  # who writes layers reads, too
    timeline.stand_alone(await notes_of(timeline))
    await timeline.uploads.wait()
    ancestor.branches.discard(timeline)
    log.info("timeline %s: no longer depends on its ancestor %s", timeline, ancestor)


def _with_branches(timeline: Timeline) -> list[Timeline]:
    """A timeline, its branches, and theirs: all whose reads may come through it."""
    return [timeline, *(reader for branch in timeline.branches for reader in _with_branches(branch))]


async def _inherit(timeline: Timeline) -> None:
    """Write images of everything as of the branch point: older layers than any that the timeline has."""
    if timeline.ancestor is None:  # a request that came earlier has finished meanwhile
        return
    created = []
    try:
        for partition in partitions_of(timeline):
            # uncut, however large: what lies above has this key range
            created += await write_images(timeline, partition.key_start, partition.key_end, timeline.ancestor_lsn, 0)
    except BaseException:
        remove_files(timeline, created)
        raise
    timeline.replace_layers(add=created)
