"""Sleeping branches whose last WAL is only in the bucket, where it is then damaged."""

import psycopg
import pytest

from tests.support.cluster import wait_until
from tests.support.control_plane_support import Project, Whole, running_whole

pytestmark = [pytest.mark.cluster, pytest.mark.long]


class Evicting(Whole):
    def start(self):
        for safekeeper in self.safekeepers:
            safekeeper.process.argv += ["--resident-timelines", "0"]
        super().start()


def test_a_branch_outlives_the_objects_of_its_last_segment():
    with running_whole("evicted", kind=Evicting) as whole:
        damaged, lost = projects = [Project(whole, name) for name in ("damaged", "lost")]
        for project in projects:
            project.query("create table t as select generate_series(1, 1000) i")
            project.api("POST", f"{project.path}/endpoints/{project.endpoint()['id']}/suspend")
        paths = {project: "/".join(whole.branch_of(project.path, project.main)) for project in projects}

        def objects(project):
            return sorted((whole.base / "remote-wal" / paths[project]).glob("*.partial"))

        def is_evicted(project):
            return not any(whole.base.glob(f"safekeeper?/{paths[project]}/0000*")) and len(objects(project)) == 3

        wait_until(lambda: all(map(is_evicted, projects)), "the eviction", 180)
        first, second, _ = objects(damaged)
        first.unlink()
        second.write_bytes(bytes(second.stat().st_size))
        damaged.query("insert into t values (0)")
        assert damaged.query("select count(*) from t") == [(1001,)]

        for path in objects(lost):
            path.unlink()
        with pytest.raises(psycopg.OperationalError):
            psycopg.connect(lost.uri(), connect_timeout=5)
        branch = f"{lost.path}/branches/{lost.main}"
        wait_until(lambda: lost.api("GET", branch)["branch"].get("lost_objects"), "the loss to be reported")
        lost.api("POST", f"{branch}/restore", {"source_branch_id": lost.main, "preserve_under_name": "old"})
        assert wait_until(lambda: lost.query("select count(*) from t"), "the restored branch", 180) == [(1000,)]
