"""Looking after the layers of a timeline: ``partitions.py`` reads their names, ``plan.py`` says what to do next,
``compact_and_gc.py`` does it and forgets history, long merges in a process of their own (``worker.py``).

A flush writes a *level 0* layer, which spans all keys. Compaction merges these into *delta* layers, in the end each of one
*partition* of the key space, and writes an *image* of a partition. A merge copies the compressed blocks of a bulk load as they
are, and a new image those of unchanged pages. Compaction's threads and processes have a lower priority than reads and ingest.

A rewrite reads through the timeline, writes new files beside the old ones, and lets readers change over in one step. It runs in
``Timeline.rewrite_layers``: one at a time, and none outlives the timeline.
"""
