"""Schema-only and masked branches: the parent's schema, and no byte of its masked values, passwords or storage."""

import json
import struct
import subprocess
import sys
import urllib.error
from pathlib import Path

import psycopg
import pytest

from neon_services.local.services import http
from neon_services.protocols.pgwire import ServerError
from tests.support.api_support import OWNER, ApiProject, now
from tests.support.masking_support import (
    KEEP_THE_REST,
    ask_storage,
    copy,
    left_out,
    pages_and_wal,
    rule,
    schema_dump,
    specs_on_host,
)

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]

REPOSITORY = Path(__file__).parents[3]
RUN_MODULE = (
    "import ansible.modules as m, ansible.module_utils as u; m.__path__.append('library'); u.__path__.append('module_utils');"
    "from ansible.modules.neon_branch import main; main()"
)
ODD = ["odd\n\\q", "it's :USER %s {0} \"\n\\q", "a\n\\q"]
LATIN = "old 'shop'=1"
FAKES = (
    "concat_ws('|', anon.dummy_free_email(), anon.dummy_name(), anon.dummy_city_name(), anon.dummy_phone_number(),"
    " anon.random_string(5), anon.pseudo_last_name(id), anon.random_date_between('2020-01-01', '2020-01-02')::date) -- all"
)
RULES = [
    KEEP_THE_REST,
    *left_out("pg_catalog.pg_largeobject", "cron.job"),
    rule("users.email", "anon.pseudo_email(email)"),
    rule("users.name", "case when assert_unprivileged() then anon.fake_first_name() end"),
    rule("users.phone", "anon.partial(phone, 2, '***', 2)"),
    rule("users.notes", FAKES),
    rule("orders.email", "anon.pseudo_email(email)"),
    rule("events.who", "anon.hash(who)"),
    rule("people.name", masking_value="it's 100%"),
    rule("staff.*", keep=True),
    rule("cards.number", masking_value="0"),
    rule("cards.holder", "NULL"),
    rule(ODD, masking_value=""),
    rule(f"{LATIN}.public.t.secret", "anon.hash(secret)"),
]
BY_THE_SUPERUSER = """
create table roots (n positive, also positive[]);
create function raw(text) returns int language internal strict as 'textlen';
revoke all on function raw from public;
create function tenant() returns int language sql set app.tenant = '1' as 'select 1';
create extension pageinspect;
create table job_notes (id bigint references cron.job);
create table old_runs () inherits (cron.job_run_details);
create subscription away connection 'password=MARKER' publication p with (connect = false);
create function on_ddl() returns event_trigger language plpgsql as 'begin perform public.assert_unprivileged(); end';
create event trigger watch on ddl_command_start execute function on_ddl();
alter event trigger watch enable always;
"""


@pytest.fixture(scope="module")
def project(whole):
    project = ApiProject(whole, settings={"preload_libraries": {"enabled_libraries": ["pg_cron"]}})
    project.add_role("root", superuser=True)
    project.sql(f"alter role {OWNER} bypassrls")  # the schema and the tests read a table whose policy hides all rows
    project.sql((REPOSITORY / "tests/support/masking_schema.sql").read_text())
    project.sql(BY_THE_SUPERUSER, role="root")
    project.sql(
        "create function mine() returns event_trigger language plpgsql as 'begin perform public.assert_unprivileged(); end'",
        "create event trigger of_owner on ddl_command_end execute function mine()",
        "alter event trigger of_owner enable always",
    )
    project.sql("insert into roots values (1, '{2}')")
    project.sql(f"""create database "{LATIN}" template template0 encoding 'latin1' locale 'C'""")
    project.sql("create table t as select 'MARKER1@shop.test' as secret, 'café' as olé", database=LATIN)
    return project


@pytest.fixture(scope="module")
def masked(project):
    return copy(project, RULES, name="masked")


@pytest.fixture(scope="module")
def bare(project):
    return copy(project, name="bare")


@pytest.fixture(params=["masked", "bare"])
def either(request):
    return request.getfixturevalue(request.param)


def test_the_schema_is_the_parents(project, either):
    disconnected = [line.replace("billing.example.org", "disconnected-on-this-branch.invalid") for line in schema_dump(project)]
    assert schema_dump(project, either) == disconnected
    owners = "select extname, extowner::regrole::text from pg_extension order by 1"
    assert project.sql(owners, branch=either) == project.sql(owners)


def test_no_marker_is_in_pages_or_wal(project, either):
    verifiers = project.sql("select rolpassword from pg_authid where rolpassword is not null", role="root")
    markers = [b"MARKER", struct.pack("<q", 4111111111111112), *(verifier[-40:].encode() for (verifier,) in verifiers)]
    project.work("start", either)
    for parents, copied in zip(pages_and_wal(project, project.main), pages_and_wal(project, either), strict=True):
        assert [marker for marker in markers if marker not in parents] == []
        assert [marker for marker in markers if marker in copied] == []
        assert copied.count(b"assert_unprivileged")


def test_rows_follow_the_rules(project, masked):
    with project.connect(branch=masked) as session:

        def rows(query):
            return session.execute(query).fetchall()

        kept = "select id, scores, born, float8send(ratio) from users order by id"
        assert rows(kept) == project.sql(kept)
        assert rows("select count(*) from users u join orders o using (email) where u.id = o.id") == [(50,)]
        assert rows("select distinct phone, shout = upper(email) from users") == [("12***34", True)]
        fakes = r"^\w+@example.com\|\w+ \w+\|\w+\|\d{3}-555-01\d\d\|[A-Z]{5}\|\w+\|2020-01-01$"
        assert rows(f"select count(distinct notes) from users where notes ~ '{fakes}'") == [(50,)]
        assert rows("select count(distinct who), count(distinct tableoid), sum(n) from events") == [(50, 2, 1275)]
        assert rows("select tableoid::regclass::text, name from people") == [("people", "it's 100%"), ("staff", "it's 100%")]
        assert rows("select * from cards, no_columns, counted") == [(0, None, 50)]
        assert rows(f"table {psycopg.sql.Identifier(*ODD[:2]).as_string()}") == [("", "\n\\.\n\\q")]
        sequences = "select nextval('users_id_seq'), nextval('orders_id_seq')"
        assert rows(sequences) == project.sql(sequences, branch=project.make_branch("ordinary"))
        assert rows("select matviewname from pg_matviews where not ispopulated") == [("near",)]
        assert project.sql("table t", branch=masked, database=LATIN) == rows("select who, 'café' from events where n = 1")


def test_no_sequence_reveals_a_masked_value_and_views_use_the_databases_settings(whole):
    project, sequences = ApiProject(whole), ["of_child", "by_function", "by_view", "by_domain", "by_rule", "of_kept"]
    project.sql("alter database neondb set timezone = 'Asia/Tokyo'")
    project.sql(
        *(f"create sequence {name}; select setval('{name}', 7700)" for name in sequences),
        "create table accounts (no bigint); create table savings () inherits (accounts)",
        "alter table savings alter no set default nextval('of_child')",
        "create table sales (id bigint default nextval('of_kept'), paid timestamptz default '2024-03-01 08:00')",
        "insert into sales (id) values (1)",
        "create view opening as table accounts; alter view opening alter no set default nextval('by_view')",
        "create domain account as bigint default nextval('by_domain')",
        "create table imported (no bigint default nextval('by_domain'))",
        "create materialized view daily as select paid::date::text as day from sales",
    )
    project.work("suspend")  # for the exact positions
    branch = copy(project, [KEEP_THE_REST, rule("accounts.no", masking_value="0"), rule("by_rule.last_value", keep=True)])
    positions = ", ".join(f"(select last_value from {name})" for name in sequences)
    assert project.sql(f"select {positions}", branch=branch) == [(1, 1, 1, 1, 7700, 7700)]
    assert project.sql("table daily", branch=branch) == [("2024-03-01",)]


def test_materialized_views_are_computed_as_by_pg_restore_but_read_no_foreign_table(whole):
    project = ApiProject(whole)
    project.add_role("root", superuser=True)
    project.sql(
        "create role alice; grant create on schema public to alice",
        "create table notes (who name primary key, body text); insert into notes values ('alice', 'a'), ('bob', 'b')",
        "create table private as table notes; alter table private enable row level security",
        "create policy own on private using (who = current_user)",
        "create extension file_fdw; create server files foreign data wrapper file_fdw",
        "create foreign table outside (line text) server files options (program 'echo unmasked')",
        "create function hidden() returns text language sql as 'table public.outside'",
        "grant select on notes, private, outside to alice",
        "set role alice",
        "create materialized view by_policy as select body from private",
        "create materialized view by_function as select hidden()",
        "create materialized view z_own as select who from notes where who = current_user",
        # pg_dump writes a dummy for this view, which hides what a_report needs
        "create view joined as select who, body from notes join z_own using (who) group by notes.who",
        "create materialized view a_report as table joined",
        "reset role",
        "create materialized view a_count as select count(*), bool_or(rolsuper) from a_report, pg_roles where rolname = user",
        role="root",
    )
    branch = copy(project, [KEEP_THE_REST])
    unpopulated = "select matviewname from pg_matviews where not ispopulated order by 1"
    assert project.sql(unpopulated, branch=branch) == [("by_function",), ("by_policy",)]
    assert project.sql("select * from a_report, a_count", branch=branch) == [("alice", "a", 1, False)]
    assert project.sql("table outside", branch=branch) == [("unmasked",)]
    assert schema_dump(project, branch) == schema_dump(project)


def test_a_schema_only_branch_has_no_rows(project, bare):
    assert project.sql("select count(*), nextval('orders_id_seq') from orders", branch=bare) == [(0, 1)]


def test_the_api_describes_them(project, masked, bare):
    shown = {name: (b["init_source"], b.get("masked"), b.get("parent_id")) for name, b in project.branches().items()}
    assert (shown["masked"], shown["bare"]) == (("schema-only", True, None), ("schema-only", None, None))
    assert project.api("GET", f"{project.of(masked)}/masking_rules") == {"masking_rules": RULES}
    assert project.api("GET", f"{project.of(masked)}/anonymized_status")["state"] == "anonymized"
    assert project.refused("GET", f"{project.of(bare)}/masking_rules")[0] == 404
    assert (project.roles(masked), project.databases(masked)) == (project.roles(), project.databases())


def test_no_password_works_on_both(project, either):
    for role, parents in ((OWNER, project.password()), ("reader", "of the parent")):
        own = project.password(role, either)
        assert [project.logs_in(role, password, either) for password in (own, parents)] == [True, False]
        assert [project.logs_in(role, password) for password in (own, parents)] == [False, True]


def test_every_compute_of_the_copy_is_confined(whole, project, masked):
    child = project.make_branch("child", parent_id=masked)
    snapshot = project.api("POST", f"{project.of(masked)}/snapshot")["snapshot"]["id"]
    restored = project.api("POST", f"{project.path}/snapshots/{snapshot}/restore")["branch"]["id"]
    project.add_endpoint(restored)
    uris = [*map(project.uri, (masked, child, restored)), project.endpoint_uri(project.add_replica(masked))]
    past = project.uri(masked, options=f"neon_timestamp:{now().replace('+00:00', 'Z')}")
    for uri in (*uris, past.replace(project.endpoint(masked)["id"], masked)):
        assert project.query("select count(*) from users", uri=uri) == [(50,)]
    specs = [spec for spec in specs_on_host(whole).values() if spec["branch_id"] in (masked, child, restored)]
    assert len(specs) == 5
    parent = whole.branch_of(project.path, project.main)
    keeper = next(keeper for keeper in whole.safekeepers if keeper.id in whole.members(*parent))
    commands = {
        whole.ps_pg_port: ("basebackup {} {}", "fullbackup {} {}", "pagestream_v2 {} {}", "pagestream_v3 {} {}"),
        keeper.pg_port: ("START_REPLICATION PHYSICAL 0/1000000", "START_WAL_PUSH", "IDENTIFY_SYSTEM"),
    }
    path = "/v1/tenant/{}/timeline/{}".format(*parent)
    for spec in specs:
        token = spec["storage_auth_token"]
        assert ask_storage(whole.ps_pg_port, token, (parent[0], spec["timeline_id"]), "basebackup {} {}")
        for port, command in ((at, text) for at in commands for text in commands[at]):
            with pytest.raises(ServerError, match="confined to another timeline"):
                ask_storage(port, token, parent, command)
        for url in (f"{whole.pageserver_api}{path}/getpage", f"{keeper.url}{path}/offloaded_wal"):
            with pytest.raises(urllib.error.HTTPError, match="403"):
                http("GET", url, token=token)


def test_a_restore_stays_within_the_copy(project, masked, bare):
    snapshot = project.api("POST", f"{project.of()}/snapshot")["snapshot"]["id"]
    of_snapshot = f"{project.path}/snapshots/{snapshot}/restore"
    pending = project.api("POST", of_snapshot, {"target_branch_id": masked})["branch"]["id"]
    pairs = ((masked, project.main), (bare, masked), (project.main, masked))
    for path, body in (
        *(
            (f"{project.of(onto)}/restore", {"source_branch_id": source, "preserve_under_name": "old"})
            for onto, source in pairs
        ),
        (of_snapshot, {"target_branch_id": masked, "finalize_restore": True}),
        (f"{project.of(pending)}/finalize_restore", {}),
    ):
        status, message = project.refused("POST", path, body)
        assert (status, "into or out of a schema-only or masked branch" in message) == (422, True)
    child = project.make_branch("to reset", parent_id=masked)
    project.sql("delete from orders", branch=child)
    assert project.restore(child, masked)["masked"]
    assert project.sql("select count(*) from orders", branch=child) == [(50,)]


def test_a_copy_starts_with_the_marker_that_earlier_releases_stored_among_its_settings(whole, project, bare):
    child, marker = project.make_branch("of bare", parent_id=bare), "this branch needs a newer control plane"
    whole.decide(lambda state: state.project(project.id).branch(child).inherited_settings.update({marker: "on"}))
    project.work("restart", child)
    assert project.sql("select count(*) from orders", branch=child) == [(0,)]


def test_the_ansible_module(whole, project, masked, tmp_path):
    (tmp_path / "key").write_text(whole.control.key)
    access = {"api_url": f"{whole.control.url}/api/v2", "api_key_file": str(tmp_path / "key"), "project": project.id}

    def run(**arguments):
        text = json.dumps({"ANSIBLE_MODULE_ARGS": access | arguments})
        return json.loads(
            subprocess.run(
                [sys.executable, "-c", RUN_MODULE], input=text, text=True, stdout=subprocess.PIPE, cwd=REPOSITORY
            ).stdout
        )

    rules = [KEEP_THE_REST, rule("staff.pay", masking_value="1")]
    for wish, rows in (({"name": "empty", "schema_only": True}, []), ({"name": "twice", "masking_rules": rules}, [(1,)])):
        assert [run(parent="masked", **wish).get("changed") for _ in range(2)] == [True, False]
        project.add_endpoint(branch := project.branches()[wish["name"]]["id"])
        assert project.sql("select pay from staff", branch=branch) == rows
    for name in ("main", "masked", "empty"):
        assert "exists with other data" in run(name=name, masking_rules=rules)["msg"]


def test_history_begins_when_the_copy_is_complete(whole, project, masked):
    info = whole.ask_pageserver("GET", "/v1/tenant/{}/timeline/{}".format(*whole.branch_of(project.path, masked)))
    assert info["ancestor_timeline_id"] is None
    body = {"branch": {"parent_id": masked, "parent_lsn": info["initdb_lsn"]}}
    assert "still being created" in project.refused("POST", f"{project.path}/branches", body)[1]
