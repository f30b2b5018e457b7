"""The same SQL on an endpoint and on a stock Postgres, across suspend, crash, branch and restore.

See docs/internals/differential.md.
"""
