"""Neon's storage architecture as Python services for stock Postgres."""

from neon_services.compat import former_paths

__version__ = "0.8.0"

former_paths.install()
