"""A backup goes on across a major upgrade, and each major restores its own part."""

import pytest

from tests.support.backup_support import Backups, admin_shell
from tests.support.control_plane_support import running_whole
from tests.support.upgrade_support import Upgradable

pytestmark = pytest.mark.long


def test_each_major_restores_its_chain():
    with running_whole("backed-up") as whole:
        project = Upgradable(whole)
        backups, written = Backups(admin_shell(whole, whole.base / "operator"), project), []
        project.sql("create table t (major int primary key)")
        for major in (15, 17, 18):
            if written:
                project.upgrade(major, finalize=True)
            backups.run()
            project.sql(f"insert into t values ({major})")
            project.work("suspend")
            backups.run()
            written.append((major,))
        assert [chain["pg_version"] for chain in backups.catalog()["chains"]] == [15, 17, 18]
        for index, (major,) in enumerate(written):
            with backups.restored(index=index) as session:
                assert session.info.server_version // 10000 == major
                assert session.execute("select major from t order by 1").fetchall() == written[: index + 1]
        assert "no corruption" in backups.verify()
