"""Calls to pageservers, safekeepers and compute agents."""
