"""A pytest plugin: a fresh branch of a migrated database for each test or worker. See docs/guides/pytest.md."""
