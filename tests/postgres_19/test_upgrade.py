"""Upgrades to Postgres 19, which rewrite the multixacts, and inherit WAL that has the records of the visibility map."""

from functools import partial

import psycopg
import pytest

from tests.support.control_plane_support import running_whole
from tests.support.upgrade_support import Upgradable, UpgradeFailed

pytestmark = pytest.mark.long

_DATA = """
create table t (id int primary key, v int, body text); insert into t select g, 0 from generate_series(1, 20000) g;
update t set body = repeat(md5(id::text), 1000) where id < 5;
select lo_from_bytea(4711, 'a large object'); grant select on large object 4711 to public
"""
#: Each of these rows gets a multixact of its own, without which nobody can tell that its old version is dead.
_UPDATE_SHARED_ROWS = "do $$ begin for i in 1..3000 loop update t set v = v + 1 where id = i; commit; end loop; end $$"
_ANSWERS = """select count(*), sum(v), md5(string_agg(body, '' order by id)), lo_get(4711),
    (select lomacl::text from pg_largeobject_metadata),
    (select count(*) from pg_check_visible('t')), (select count(*) from verify_heapam('t')) from t"""
#: pg_upgrade drops the members that have only locked a row.
_UPDATERS = (
    "select m, x::text from generate_series(1, 2999) m, pg_get_multixact_members(m::text::xid) x where mode = 'nokeyupd'"
)


@pytest.fixture(scope="module")
def whole():
    with running_whole("upgrade-19", agent_options=("--no-warm-wake",)) as running:
        yield running


def update_shared_rows(project, branch=None):
    with psycopg.connect(project.uri(branch)) as holder:
        holder.execute("select from t where id <= 3000 for key share")
        project.query(_UPDATE_SHARED_ROWS, branch)


@pytest.mark.parametrize("major", [17, 18])
def test_an_upgraded_branch_has_the_rows_and_multixacts_of_its_parent(whole, major):
    project = Upgradable(whole, major)
    project.add_role("root", superuser=True)
    query, as_root = project.query, partial(project.sql, role="root")
    as_root("create extension amcheck; create extension pg_visibility")
    query(_DATA)
    query("vacuum t")
    update_shared_rows(project)
    updaters = query(_UPDATERS)
    assert len(updaters) > 1024  # more than one page of offsets
    upgraded = project.upgrade(19)
    assert (project.major(upgraded), query(_UPDATERS, upgraded)) == (19, updaters)
    assert as_root(_ANSWERS, branch=upgraded) == as_root(_ANSWERS)
    for branch in (None, upgraded):
        update_shared_rows(project, branch)
        query("vacuum t", branch)
        project.work("suspend", branch)
    assert as_root(_ANSWERS, branch=upgraded) == as_root(_ANSWERS)
    assert query("select sum(v) from t", upgraded) == [(6000,)]


def test_settings_that_19_has_dropped_are_named(whole):
    project = Upgradable(whole, 17)
    project.query("alter database neondb set standard_conforming_strings = false")
    project.query("alter role current_user set escape_string_warning = on")
    with pytest.raises(UpgradeFailed) as failure:
        project.upgrade(19)
    assert "standard_conforming_strings=false of database neondb" in str(failure.value)
    assert "escape_string_warning=on of role neondb_owner" in str(failure.value)
    project.query("alter database neondb set standard_conforming_strings = on; alter role current_user reset all")
    assert project.major(project.upgrade(19)) == 19
