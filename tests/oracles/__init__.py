"""Comparisons with stock Postgres, and test suites that others have written."""
