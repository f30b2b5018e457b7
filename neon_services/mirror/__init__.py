"""``neon-mirror``: pulls a cluster's bucket into another one, and fills a new prefix from there."""
