"""The hook that a project implements in its ``conftest.py``."""


def pytest_neon_migrate(connection_string: str) -> None:
    """Migrate and fill the database that all branches of this run begin with. Called before the first test that needs one."""
