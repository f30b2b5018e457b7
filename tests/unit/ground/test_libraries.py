"""Which servers have libraries."""

from pathlib import Path

import pytest

from neon_services.ground import libraries
from neon_services.ground.errors import ConfigError
from neon_services.ground.libraries import require_a_server


def install(distrib: Path, major: int, build: str) -> None:
    server = distrib / f"{major}/bin/postgres"
    server.parent.mkdir(parents=True, exist_ok=True)
    server.unlink(missing_ok=True)
    server.write_text(f"#!/bin/sh\necho 'postgres (PostgreSQL) {major}.1 (Debian {build})'\n")
    server.chmod(0o755)


def test_a_server_of_another_build_than_all_libraries_is_none(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A host whose Postgres was upgraded by hand must not take tenants and endpoints that others can serve."""
    libraries, distrib = tmp_path / "libraries", tmp_path / "postgresql"
    monkeypatch.setenv("NEON_LIB_DIR", str(libraries))
    (libraries / "pg15-15.1-1").mkdir(parents=True)
    require_a_server(distrib)
    install(distrib, 15, "15.1-1")
    require_a_server(distrib)
    install(distrib, 13, "13.1-1")  # somebody else's
    install(distrib, 15, "15.1-22")
    with pytest.raises(ConfigError, match=r"15/bin/postgres is now of build 15.1-22, for which there are no libraries"):
        require_a_server(distrib)
    (libraries / "pg15").mkdir()  # of a clone, whose build is whatever was there
    require_a_server(distrib)


def test_a_service_that_an_upgrade_left_running_finds_the_libraries_of_a_later_build(tmp_path, monkeypatch):
    for name in ("old/pg15-15.1", "new/pg15-15.1", "new/pg15-15.2", "new/native", "links"):
        (tmp_path / name).mkdir(parents=True)
        (tmp_path / name / libraries.REDO).touch()
    (tmp_path / "links/native").symlink_to(tmp_path / "new/native")
    monkeypatch.setattr(libraries, "DEFAULT_LIB_DIR", tmp_path / "links")
    monkeypatch.setenv("NEON_LIB_DIR", str(tmp_path / "old"))
    for build, release in (("15.1", "old"), ("15.2", "new")):
        (server := tmp_path / build).write_text(f"#!/bin/sh\necho 'postgres (PostgreSQL) {build} (Debian {build})'\n")
        server.chmod(0o755)
        assert libraries.library_path(15, libraries.REDO, server).parent == tmp_path / release / f"pg15-{build}"
