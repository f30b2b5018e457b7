"""Streaming WAL from safekeepers into a timeline."""

from neon_services.compat import former_paths

__getattr__ = former_paths.forward_names(__name__)
