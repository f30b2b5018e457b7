"""Neon's storage architecture as Python services for stock Postgres."""

from neon_services import former_paths

__version__ = "0.3.0"

former_paths.install()
