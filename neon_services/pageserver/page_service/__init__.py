"""What computes ask for: pages and basebackups, over the Postgres wire protocol."""
