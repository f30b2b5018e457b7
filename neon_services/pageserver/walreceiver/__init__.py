"""Streaming WAL from safekeepers into a timeline."""
