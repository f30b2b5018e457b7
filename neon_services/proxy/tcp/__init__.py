"""Port 5432: clients of the Postgres protocol."""
