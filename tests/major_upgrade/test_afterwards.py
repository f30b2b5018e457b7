"""What an owner could do before an upgrade, and the way back."""

import pytest

from neon_services.protocols.pgwire import ServerError
from tests.support.control_plane_support import running_whole
from tests.support.masking_support import ask_storage, copy, rule, specs_on_host
from tests.support.upgrade_support import Upgradable

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def project():
    with running_whole("upgraded") as whole:
        made = Upgradable(whole)
        made.sql("create role staff; create role app in role staff, pg_read_all_data; create extension pg_trgm")
        made.old_snapshot = made.api("POST", f"{made.of()}/snapshot")["snapshot"]["id"]
        made.upgrade(17, finalize=True)
        yield made


def test_the_owner_revokes_earlier_memberships(project):
    project.sql("revoke staff, pg_read_all_data from app")
    assert project.sql("select roleid::regrole::text from pg_auth_members where member = 'app'::regrole") == []


def test_an_upgraded_masked_branch_stays_confined(project):
    rules = [rule("t.secret", masking_value="masked")]
    old = Upgradable(project.whole)
    old.sql("create table t as select 'MARKER' as secret")
    upgraded = old.upgrade(17, copy(old, rules))
    assert old.sql("table t", branch=upgraded) == [("masked",)]
    token = specs_on_host(old.whole)[old.endpoint(upgraded)["id"]]["storage_auth_token"]
    with pytest.raises(ServerError, match="confined"):
        ask_storage(old.whole.ps_pg_port, token, old.whole.branch_of(old.path, old.main), "basebackup {} {}")
    assert old.major(copy(old, parent_id=upgraded)) == 17


def test_the_owner_keeps_its_extensions(project):
    owned = "select count(*) from pg_shdepend where classid = 'pg_extension'::regclass and refobjid = current_user::regrole"
    assert project.sql("alter extension pg_trgm update", owned) == [(1,)]
    assert project.sql("drop extension pg_trgm", owned) == [(0,)]


def test_no_restore_leaves_an_endpoint_with_a_setting_that_the_old_major_refuses(project):
    project.configure(transaction_timeout="1h")
    back = {"source_branch_id": project.branches()["main_pg15"]["id"], "preserve_under_name": "newer"}
    snapshot = f"{project.path}/snapshots/{project.old_snapshot}/restore"
    preview = project.api("POST", snapshot, {})["branch"]["id"]
    for path, body in (
        (f"{project.of()}/restore", back),
        (snapshot, {"finalize_restore": True, "name": "at once"}),
        (f"{project.of(preview)}/finalize_restore", {}),
    ):
        status, message = project.refused("POST", path, body)
        assert status == 422 and "transaction_timeout" in message
    project.configure()
    project.api("POST", f"{project.of()}/restore", back)
    assert project.major() == 15
