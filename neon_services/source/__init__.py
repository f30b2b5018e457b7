"""Client of a Postgres outside the cluster, which is imported or followed."""
