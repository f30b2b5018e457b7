"""A project-scoped key may read logs, but not a superuser's password."""

import pytest

from neon_services.control_plane.api.monitoring import without_passwords


@pytest.mark.parametrize(
    ("logged", "shown"),
    [
        ("STATEMENT:  ALTER ROLE r PASSWORD 'a''b' VALID", "STATEMENT:  ALTER ROLE r PASSWORD [redacted]"),
        ("create role r password\n\tE'secret';\nnext", "create role r password\n\t[redacted]\nnext"),
        ("password $x$secret$x$", "password [redacted]"),
        ("format('password %L', 'secret')", "format('password [redacted]"),
        ('PASSWORD "secret"', "PASSWORD [redacted]"),
        ("CONNECTION 'host=a password=secret'", "CONNECTION 'host=a password[redacted]"),
        ("'postgresql://r:secret@host/db'", "'postgresql://r:[redacted]@host/db'"),
        ("'postgresql://r:a@secret@host/db'", "'postgresql://r:[redacted]@host/db'"),
        ('password authentication failed for user "r"', 'password authentication failed for user "r"'),
    ],
)
def test_passwords_are_redacted(logged, shown):
    assert without_passwords(logged.split("\n")) == shown.split("\n")
