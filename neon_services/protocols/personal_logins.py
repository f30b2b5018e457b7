"""Personal database logins, between the control plane and a compute (postgres_ext/neon/privileges/personal_logins.c).

A role with ``PREFIX`` may have sessions only while the compute's setting lists it. The catalog cannot say that: every copy of
the branch inherits it.
"""

from collections.abc import Mapping

PREFIX = "neon_person_"
SETTING = "neon.personal_logins"


def is_personal(role: str) -> bool:
    return role.startswith(PREFIX)


def format_setting(logins: Mapping[str, int]) -> str:
    """Format the setting from ``logins``, which maps each role to its expiry in seconds since 1970."""
    return ",".join(f"{name}={until}" for name, until in sorted(logins.items()))


def parse_setting(text: str) -> dict[str, int]:
    pairs = (entry.partition("=") for entry in text.split(","))
    return {name: int(until) for name, _, until in pairs if until.isdecimal()}
