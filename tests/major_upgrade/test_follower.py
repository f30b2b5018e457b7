"""A rehearsal of a major upgrade, on a branch that follows a source without cloud_admin."""

import pytest

from neon_services.local.processes import installed_majors
from tests.support.control_plane_support import running_whole
from tests.support.follow_support import Follows, Sources
from tests.support.upgrade_support import Upgradable, UpgradeFailed

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]


def test_a_rehearsal_leaves_following_alone():
    newest = max(installed_majors())
    with running_whole("followed") as whole, Sources(whole.base, min(installed_majors())) as sources:
        source = sources.primary()
        project = Follows.begin(whole, source).wait_for()
        source.sql("insert into orders (note) values ('before')")
        with pytest.raises(UpgradeFailed, match="only a rehearsal"):
            Upgradable.upgrade(project, newest, finalize=True)
        rehearsal = Upgradable.upgrade(project, newest)
        source.sql("insert into orders (note) values ('after')")
        found = project.sql(
            "select array_agg(note), current_setting('server_version_num')::int / 10000 from orders", branch=rehearsal
        )
        assert found == [(["first", "before"], newest)]
        assert project.notes() == ["first", "before", "after"]
        project.purge()
