"""One timeline: ingest into the open layer, flushes, uploads, retention and reads."""
