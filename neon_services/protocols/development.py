"""What neon-local, the proxy and the control plane agree on for a development cluster."""

import re
import secrets
import string

from neon_services.ground.errors import ConfigError

#: The proxy sets this header on a request that came without TLS. A browser would not keep a secure cookie then.
CLEARTEXT_HEADER = "Neon-Cleartext"
LOCAL_KEY_NAME = "local"  #: the name of the API key in the directory of neon-local
_KEY_MIN, _KEY_MAX = 16, 200


def new_api_key() -> str:
    """Return a random key for ``/api/v2``."""
    return "napi_" + "".join(secrets.choice(string.ascii_letters + string.digits) for _ in range(48))


def check_given_key(key: str) -> str:
    """Return an API key that a user has chosen. Raises ConfigError."""
    if not re.fullmatch(rf"[A-Za-z0-9_.~+/=-]{{{_KEY_MIN},{_KEY_MAX}}}", key):
        raise ConfigError(
            f"an API key must have {_KEY_MIN} to {_KEY_MAX} letters, digits or characters of _.~+/=-: "
            "`openssl rand -hex 16` makes one"
        )
    return key
