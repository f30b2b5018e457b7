"""Backups that stock Postgres restores: base backups and a WAL archive, outside the cluster's bucket."""
