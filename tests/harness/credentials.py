"""Keys, and tokens for tests, made on the spot; keys and certificates are those of ``make local``."""

import time

from neon_services.local.certificates import Authority as Authority
from neon_services.local.tokens import TokenKey as LocalTokenKey


class TokenKey(LocalTokenKey):
    """A private key that signs tokens."""

    def expired(self, scope: str) -> str:
        return self.token(scope, exp=int(time.time()) - 3600)
