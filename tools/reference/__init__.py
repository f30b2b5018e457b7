"""Generators of docs/reference. ``make reference`` runs them all."""
