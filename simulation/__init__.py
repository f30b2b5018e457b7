"""A deterministic simulator that drives the production state machines; used by tests only."""

#: The cores of a server in the production profile (tests/harness/profile.py). A schedule must not depend on this machine's.
PRODUCTION_CORES = 32
