"""The history of queries, waits and locks, as a compute records it."""
