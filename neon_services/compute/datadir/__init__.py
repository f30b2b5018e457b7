"""A compute's data directory: built from a basebackup, parked at a stop, adopted at the next start."""
