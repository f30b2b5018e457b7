"""Background work: scheduling of compaction and garbage collection, eviction, scrubbing and repair."""
