"""The web console: static files that use only ``/api/v2`` and ``/sql``."""
