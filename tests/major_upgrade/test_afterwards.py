"""What an owner could do before an upgrade, and the way back."""

import psycopg
import pytest

from neon_services.protocols.pgwire import ServerError
from tests.support.control_plane_support import running_whole
from tests.support.masking_support import ask_storage, copy, rule, specs_on_host
from tests.support.upgrade_support import Upgradable

pytestmark = pytest.mark.long

_STALE_COLLATIONS = """
create collation own (provider = icu, locale = 'es');
create table t (plain text unique, de text collate "de-x-icu" unique, fr text collate "fr-x-icu" unique, es text collate own);
create index by_expression on t ((es < 'm'), (plain < 'm' collate "da-x-icu"));
update pg_database set datcollversion = '1' where datname = current_database();
update pg_collation set collversion = '2' where collversion is not null and collname <> 'fr-x-icu'
"""


@pytest.fixture(scope="module")
def whole():
    with running_whole("upgraded") as running:
        yield running


@pytest.fixture(scope="module")
def project(whole):
    made = Upgradable(whole)
    made.sql("create role staff; create role app in role staff, pg_read_all_data; create extension pg_trgm")
    made.sql(
        "create function veto() returns event_trigger language plpgsql as $$ begin raise 'vetoed'; end $$",
        "create event trigger veto on ddl_command_start when tag in ('CREATE DOMAIN') execute function veto()",
        "alter event trigger veto enable always",
    )
    made.old_snapshot = made.api("POST", f"{made.of()}/snapshot")["snapshot"]["id"]
    made.upgrade(17, finalize=True)
    return made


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


def test_the_owner_keeps_its_event_triggers(project):
    owned = "select evtenabled::text from pg_event_trigger t join pg_shdepend on objid = t.oid and refobjid = evtowner"
    assert project.sql(f"{owned} where evtowner = current_user::regrole") == [("A",)]
    with pytest.raises(psycopg.errors.RaiseException, match="vetoed"):
        project.sql("create domain d as int")
    project.sql("drop event trigger veto")


def test_collation_mismatches_stay_visible_and_unused_collations_get_the_new_version(whole):
    project = Upgradable(whole, 17)  # conda-forge builds 15 without ICU
    project.add_role("root", superuser=True)
    project.sql("create database shop template template0 locale_provider icu icu_locale 'en'")
    project.sql(_STALE_COLLATIONS, role="root", database="shop")
    project.upgrade(18, finalize=True)
    project.sql('create table later (sv text collate "sv-x-icu" unique)', database="shop")
    found = project.api("GET", f"{project.of()}/collations")["mismatches"]
    assert [(each["collation"], each["stored_version"], each["indexes"]) for each in found] == [
        ("default", "1", ["public.t_plain_key"]),
        ('pg_catalog."da-x-icu"', "2", ["public.by_expression"]),
        ('pg_catalog."de-x-icu"', "2", ["public.t_de_key"]),
        ("public.own", "2", ["public.by_expression"]),
    ]
    assert project.api("POST", f"{project.of()}/collations/refresh", {"database": "shop"})["mismatches"] == []


def test_a_default_name_that_is_taken_gets_a_number(whole):
    project = Upgradable(whole)
    project.make_branch("main_pg15")
    project.upgrade(17, finalize=True)
    assert sorted(project.branches()) == ["main", "main_pg15", "main_pg15_2"]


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
