"""WAL records become keys and values of the page store."""
