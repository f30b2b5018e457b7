"""Which password a role has after a branch, restore or reset."""

import pytest

from neon_services.control_plane.state.model import Role
from neon_services.control_plane.state.passwords import choose_passwords, known_password
from neon_services.control_plane.state.secrets import PasswordSeal, scram_verifier

SEAL = PasswordSeal(bytes(32))


def roles(password):
    """Each call has another salt, as with ALTER ROLE."""
    return {"app": Role(0, 0, scram_verifier(password), SEAL.seal(password, "app"))} if password else {}


@pytest.mark.parametrize(
    ("own", "source", "options", "expected"),
    [
        ("own", "source", {}, "own"),
        (None, "source", {}, "new"),
        (None, "source", {"shares": True}, "source"),
        ("source", "source", {}, "source"),
        (None, None, {}, "new"),
        (None, "source", {"shares": True, "deleted": ["app"]}, "new"),
        ("own", "source", {"protected": True}, "own"),
        (None, "source", {"shares": True, "protected": True}, "new"),
        ("source", "source", {"protected": True}, "new"),
    ],
)
def test_the_copied_password_is_never_the_one(own, source, options, expected):
    chosen = choose_passwords(roles("copied"), roles(own), roles(source), SEAL, **{"protected": False} | options)
    password = known_password("app", chosen["app"], SEAL)
    assert password and (password if password in ("copied", "own", "source") else "new") == expected


def test_a_role_without_a_password_gets_none():
    assert choose_passwords({"app": Role(0, 0)}, {}, {}, SEAL, protected=True)["app"].verifier == ""
