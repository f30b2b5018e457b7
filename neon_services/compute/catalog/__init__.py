"""The SQL by which compute_ctl changes roles, databases and privileges."""
