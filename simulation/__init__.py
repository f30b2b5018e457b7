"""A deterministic simulator that drives the production state machines; used by tests only."""

import neon_services  # noqa: F401  # installs the former module paths, among them some of this package

#: The cores of a server in the production profile (tests/profile.py). A schedule must not depend on this machine's.
PRODUCTION_CORES = 32
