"""Queries of the Postgres logs of a branch."""
