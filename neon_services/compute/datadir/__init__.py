"""A compute's data directory: built from a basebackup, parked at a stop, adopted at the next start."""

from neon_services.compat import former_paths

__getattr__ = former_paths.forward_names(__name__)
