from neon_services.ground import libraries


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
