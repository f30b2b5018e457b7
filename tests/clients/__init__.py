"""Published clients against our services, in a network namespace with only loopback: ``python -m tests.clients --help``."""

from tests.manual import REPOSITORY

INSTALLED = REPOSITORY / "build/clients"
