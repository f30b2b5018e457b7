"""Run a module with Debian 13's extensions and their sources, in a network namespace that has only loopback.

python -m tests.oracles.extensions pytest tests/oracles/extensions [-k rum]
"""

import sys

from neon_services.local.extensions import install
from neon_services.protocols.extensions import SUPPORTED, packages
from tests.clients.__main__ import only_loopback
from tests.harness import profile
from tests.oracles.suites.other_release import RELEASES
from tests.support.debian_sources import fetch_installed

_MAJOR = RELEASES[profile.RELEASE][0]
_PACKAGES = [*packages(SUPPORTED, _MAJOR), f"postgresql-{_MAJOR}-pgtap", "dpkg-dev", "tzdata-legacy"]


def main(arguments: list[str]) -> int:
    if not arguments or arguments[0].startswith("-"):
        sys.exit(__doc__)
    profile.enter("tests.oracles.extensions", arguments, _PACKAGES)
    install(_PACKAGES)
    fetch_installed(packages(SUPPORTED, _MAJOR))
    return only_loopback(arguments)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
