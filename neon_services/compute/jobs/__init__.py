"""Runs of compute_ctl that serve no client: branch copies and major upgrades."""
