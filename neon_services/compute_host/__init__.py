"""What compute_ctl and the compute agent share, because both run Postgres on a compute host."""
