"""Years of a page store in minutes, under real Postgres: ``python -m tests.oracles.aging --help``."""
