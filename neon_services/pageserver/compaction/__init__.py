"""Looking after the layers of a timeline: ``partitions.py`` reads their names, ``plan.py`` says what to do next,
``compact_and_gc.py`` does it and forgets history, long merges in a process of their own (``worker.py``).

A rewrite reads through the timeline, writes new files beside the old ones, and lets readers change over in one step. It runs in
``Timeline.rewrite_layers``: one at a time, and none outlives the timeline.
"""
