"""The history of queries, waits and locks, as a compute host keeps it."""
