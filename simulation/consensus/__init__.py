"""The world of safekeepers and proposers."""
