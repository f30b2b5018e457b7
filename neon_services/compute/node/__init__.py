"""The life cycle of a primary, replica or standby, and of its Postgres and PgBouncer."""
