"""Slows the ingest of a timeline whose compaction falls behind, because each layer of level 0 slows all its reads.

The compute then waits by max_replication_write_lag. Ingest never stops: reads wait for it, and compaction may be failing.
"""

from neon_services.pageserver.timeline.timeline import Timeline

BACKLOG_MIN = 20  #: layers of level 0; at least twice ``compaction_threshold``
SLOWDOWN_MAX = 4


def level0_slowdown(timeline: Timeline) -> float:
    """Return how long ingest must pause after a batch, as a multiple of the time that the batch took."""
    count = timeline.layer_map.view.level0_count
    if count <= BACKLOG_MIN or not timeline.conf.seconds("compaction_period"):
        return 0
    backlog = max(BACKLOG_MIN, 2 * timeline.conf.integer("compaction_threshold"))
    return max(0, min(SLOWDOWN_MAX, SLOWDOWN_MAX * (count - backlog) / backlog))
