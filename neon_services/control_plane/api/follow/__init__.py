"""Projects that follow an outside Postgres."""
