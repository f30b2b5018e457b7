"""Tests that need pgvector, which Debian 12 lacks."""
