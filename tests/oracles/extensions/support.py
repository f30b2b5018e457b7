"""A system whose owners may use every supported extension."""

from neon_services.protocols.extensions import SUPPORTED
from tests.support.failover_support import Redundant


class WithExtensions(Redundant):
    def __init__(self, base):
        super().__init__(base, offline_s=30)
        self.control.process.argv += [f"--extensions={','.join(SUPPORTED)}"]
