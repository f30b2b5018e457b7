"""Reads of a timeline at any LSN: the search through its layers, in C, and what turns the rows that it finds into values."""
