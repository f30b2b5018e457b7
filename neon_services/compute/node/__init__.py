"""The life cycle of a primary, replica or standby, and of its Postgres and PgBouncer."""

from neon_services.compat import former_paths

__getattr__ = former_paths.forward_names(__name__)
