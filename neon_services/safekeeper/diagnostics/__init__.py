"""Failpoints, profiles and the metric types of hot paths."""
