"""Judges of the undo: random histories against stock Postgres, and the transactions of Postgres's regression suite."""
