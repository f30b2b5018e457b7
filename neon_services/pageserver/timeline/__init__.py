"""One timeline: ingest into the open layer, flushes, uploads, retention and reads."""

from neon_services.compat import former_paths

__getattr__ = former_paths.forward_names(__name__)
