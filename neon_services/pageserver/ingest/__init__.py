"""WAL records become keys and values of the page store."""

from neon_services.compat import former_paths

__getattr__ = former_paths.forward_names(__name__)
