"""Follows a Postgres outside the cluster, by physical or by logical replication."""
