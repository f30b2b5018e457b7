"""Postgres's own test suites, run against a compute and against a stock server."""
