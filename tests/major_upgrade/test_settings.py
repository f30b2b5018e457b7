"""An upgrade uses the settings that the data need."""

import subprocess
from pathlib import Path

import pytest

from neon_services.local.services import POSTGRES
from tests.harness.majors import STORE
from tests.support.control_plane_support import Whole, running_whole
from tests.support.upgrade_support import Upgradable, UpgradeFailed, run_client

pytestmark = pytest.mark.long

_LIBRARIES = {"of_server": (15, 17), "of_session": (15, 17), "of_old_major": (15,)}


class WithLibraries(Whole):
    def __init__(self, base):
        super().__init__(base)
        self.control.process.argv += ["--preload-libraries", "of_server"]


@pytest.fixture(scope="module")
def whole():
    installed = []
    for name, major in ((name, major) for name, majors in _LIBRARIES.items() for major in majors):
        include, libraries = run_client(major, "pg_config", "--includedir-server", "--pkglibdir").splitlines()
        assert (POSTGRES / str(major)).resolve().is_relative_to(STORE.resolve()), "only the tests' own servers get libraries"
        installed.append(Path(libraries, f"{name}.so"))
        options = ["-shared", "-fPIC", "-D_GNU_SOURCE", f'-DNAME="{name}"', "-I", include, "-I", Path(include).parent]
        subprocess.run(["cc", *options, "-o", installed[-1], Path(__file__).with_name("label_provider.c")], check=True)
    with running_whole("upgrade-settings", kind=WithLibraries) as running:
        yield running
    for library in installed:
        library.unlink()


def with_superuser(whole, major=15):
    project = Upgradable(whole, major)
    project.add_role("root", superuser=True)
    return project


def test_the_libraries_of_the_endpoint_and_of_a_database(whole):
    project = with_superuser(whole)
    settings = {"preload_libraries": {"enabled_libraries": ["of_server"]}}
    project.api("PATCH", f"{project.path}/endpoints/{project.endpoint()['id']}", {"endpoint": {"settings": settings}})
    project.work("restart")
    project.sql(
        "alter database neondb set session_preload_libraries = of_session",
        *(f"alter database neondb set {name}.licensed = on" for name in ("of_server", "of_session")),
        role="root",
    )
    labels = (f"security label for {name} on table t is 'kept'" for name in ("of_server", "of_session"))
    project.sql("create table t ()", *labels, role="root")
    upgraded = project.upgrade(17)
    assert project.sql("select provider from pg_seclabel order by 1", branch=upgraded) == [("of_server",), ("of_session",)]


def test_the_libraries_of_alter_system(whole):
    project = with_superuser(whole)
    project.sql("alter system set shared_preload_libraries = neon, of_server, of_old_major", role="root")
    project.work("restart")
    licence = ("alter system set of_server.licensed = on", "set of_server.licensed = on")
    project.sql(*licence, "create table t (); security label for of_server on table t is 'kept'", role="root")
    with pytest.raises(UpgradeFailed) as failure:
        project.upgrade(17)
    errors = [operation.get("error") for operation in project.api("GET", f"{project.path}/operations")["operations"]]
    assert any("17 cannot load the libraries" in error and "of_old_major" in error for error in filter(None, errors)), failure
    project.sql("alter system set shared_preload_libraries = neon, of_server", role="root")
    assert project.sql("select label from pg_seclabel", branch=project.upgrade(17)) == [("kept",)]


def test_many_origins_and_subscriptions(whole):
    project = with_superuser(whole, 17)
    project.configure(max_replication_slots="300")
    project.work("restart")
    project.sql(
        *(f"create subscription s{i} connection '' publication p with (connect = false, slot_name = none)" for i in range(21)),
        "select pg_replication_origin_create('o' || i) from generate_series(1, 260) i",
        "select pg_replication_origin_advance(roname, '1/0') from pg_replication_origin",
        role="root",
    )
    with pytest.raises(UpgradeFailed, match="replication origin o1,"):
        project.upgrade(18, finalize=True)
    assert project.major(project.upgrade(18)) == 18
    project.sql("select pg_replication_origin_drop('o' || i) from generate_series(1, 260) i", role="root")
    project.upgrade(18, finalize=True)
    assert project.sql("select count(*) from pg_replication_origin_status where remote_lsn = '1/0'", role="root") == [(21,)]


def test_a_branch_that_archives_its_wal_is_upgraded_only_after_a_decision(whole):
    project, archiving = with_superuser(whole), "select current_setting('archive_mode')"
    project.sql("alter system set archive_mode = on", "alter system set archive_command = 'true'", role="root")
    project.work("restart")
    assert project.sql(archiving, branch=project.upgrade(17)) == [("off",)]
    with pytest.raises(UpgradeFailed, match="ALTER SYSTEM RESET archive_mode"):
        project.upgrade(17, finalize=True)
    assert (project.major(), project.sql(archiving)) == (15, [("on",)])
    project.sql("alter system reset archive_mode", role="root")
    project.upgrade(17, finalize=True)
    project.sql("alter system set archive_mode = on", "alter system set archive_command = 'true'", role="root")
    project.work("restart")
    assert (project.major(), project.sql(archiving)) == (17, [("on",)])
