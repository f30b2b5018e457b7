"""What computes ask for: pages and basebackups, over the Postgres wire protocol."""

from neon_services.compat import former_paths

__getattr__ = former_paths.forward_names(__name__)
