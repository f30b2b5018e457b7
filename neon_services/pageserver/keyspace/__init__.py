"""Which key holds what."""
