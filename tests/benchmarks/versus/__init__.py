"""The comparison with a Patroni cluster. ``__main__.py`` describes the method."""
