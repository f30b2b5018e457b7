"""A deterministic simulator that drives the production state machines; used by tests only."""

import neon_services  # noqa: F401  # installs the former module paths, among them some of this package
