"""A source with every kind of data and setting goes through each way of moving in. The copy is whole, or it is refused.

The oracle is the source's own answer to the same query.
"""

import json
import subprocess
import urllib.error

import psycopg
import pytest

from neon_services.ground.auth import Scope
from neon_services.protocols.follow import SOURCE_GRANT
from tests.harness.waiting import wait_until
from tests.support.backup_support import admin_shell
from tests.support.compute_fixture import Database
from tests.support.follow_support import PASSWORD, Follows, Refusal, refusal_of
from tests.support.masking_support import KEEP_THE_REST, CopyFailed, ask_storage, copy, left_out, rule

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]

SETTINGS = {
    "search_path": "v2, public",
    "default_transaction_isolation": "serializable",
    "timezone": "Asia/Tokyo",
    "datestyle": "iso, dmy",
    "timezone_abbreviations": "India",
    "bytea_output": "escape",
    "extra_float_digits": "-3",
    "transform_null_equals": "on",
    "array_nulls": "off",
    "pg_trgm.similarity_threshold": "0.1",
    "app.region": "eu",
    "default_toast_compression": "lz4",
    "shared_preload_libraries": "auto_explain",
}
DATA = """
create schema v2; create table v2.prices (cents int primary key); create table public.prices (cents int primary key);
insert into v2.prices values (120); insert into public.prices values (99);
set search_path = public;
create extension pg_trgm;
create table words (word text collate "de-x-icu" primary key); insert into words values ('a'), ('B'), ('c');
create table docs (id int primary key, body oid); insert into docs values (1, lo_from_bytea(0, 'contract'));
select lo_put(body, 3000000, 'after a hole') from docs;
select format('grant select on large object %s to reader; comment on large object %1$s is ''signed''', body) from docs;
create unlogged table carts (id serial primary key, item text); insert into carts (item) values ('hat'), (null);
create unlogged sequence tickets; select setval('tickets', 41);
create sequence invoices start 7000; select nextval('invoices');
create materialized view stale as select count(*), clock_timestamp() from orders; create index on stale (count);
create materialized view unpopulated as select 1 with no data;
insert into orders (note) values ('after the refresh');
create table parts (id int primary key, twice int generated always as (id * 2) stored) partition by hash (id);
create table part partition of parts for values with (modulus 1, remainder 0); insert into parts values (4);
grant usage on schema v2 to public; grant select on all tables in schema public, v2 to public;
grant select on all sequences in schema public to public
"""
EXTENSIONS = """
set search_path = public; create extension address_standardizer_data_us;
insert into us_lex (seq, word, stdword, token) values (1, 'own', 'OWN', 1); delete from us_gaz where id = 1;
grant select on us_lex, us_gaz, us_rules, us_lex_id_seq, us_gaz_id_seq, us_rules_id_seq to public
"""
OF_SETTINGS = {
    "search_path": "select cents from prices",
    "isolation": "show transaction_isolation",
    "time": "select '01/02/2020 10:00 IST'::timestamptz::text",
    "output": r"select '\x01'::bytea::text, (1 / 3::float8)::text",
    "nulls": "select null = null, ('{NULL}'::text[])[1]",
    "an extension's setting": "select 'word' % 'wonder'",
    "compression": "show default_toast_compression",
    "an application's setting": "select current_setting('app.region')",
}
OF_DATA = {
    "rows": "select (select array_agg(note order by id) from orders), (select twice from parts)",
    "an index": "set enable_seqscan = off; select string_agg(word, '') from (table words order by word) w",
    "large objects": "select md5(lo_get(body)), lomowner::regrole::text, lomacl::text, obj_description(body, 'pg_largeobject')"
    " from docs join pg_largeobject_metadata on oid = body",
    "extensions' rows": "select max(word) filter (where is_custom), (select min(id) from us_gaz) from us_lex",
    "extensions' sequences": "select last_value >= (select max(id) from us_lex) from us_lex_id_seq",
    "sequences": "select last_value >= 7000 and is_called from invoices",
    "materialized views": "select *, (select relispopulated from pg_class where relname = 'unpopulated') from stale",
}
OF_LIBRARIES = {"libraries": "select count(*) from pg_settings where name = 'auto_explain.log_analyze'"}
OF_UNLOGGED = {"unlogged": "select array_agg(c::text order by id), (select last_value from tickets) from carts c"}
UNLOGGED = "shop.public.carts, shop.public.tickets"
#: As if the source's ICU had sorted by other rules: the index has the order of C, and claims that of German.
OTHER_ICU = """
alter table words alter word type text collate "C";
update pg_attribute set attcollation = '"de-x-icu"'::regcollation where attrelid in ('words'::regclass, 'words_pkey'::regclass)
    and attname = 'word';
update pg_index set indcollation = '"de-x-icu"'::regcollation::oid::text::oidvector where indrelid = 'words'::regclass;
update pg_collation set collversion = '1.2' where collname = 'de-x-icu'
"""


@pytest.fixture
def source(sources):
    made = sources.managed(**SETTINGS)
    made.sql(SOURCE_GRANT.replace("ROLE", "mover"))
    with made.connect("shop") as session:
        session.execute("set role app")
        for statement in DATA.split(";\n"):
            cursor = session.execute(statement)
            if statement.startswith("select format"):
                session.execute(cursor.fetchone()[0])
    made.sql(EXTENSIONS)
    made.sql(f"alter role app login password $${PASSWORD}$$", f"create role dba superuser login password $${PASSWORD}$$")
    hba = made.pgdata / "pg_hba.conf"
    hba.write_text(f"host all dba all reject\n{hba.read_text()}hostssl all all 0.0.0.0/0 scram-sha-256\n")
    made.sql("select pg_reload_conf()")
    return made


def answers(connect, queries):
    found = {}
    for kind, query in queries.items():
        with connect() as session:
            *before, last = query.split("; ")
            try:
                for statement in before:
                    session.execute(statement)
                found[kind] = session.execute(last).fetchall()
            except psycopg.DatabaseError as error:
                found[kind] = str(error)
    return found


def at_source(source, queries):
    found = answers(lambda: source.connect("shop"), queries)
    assert all(isinstance(rows, list) for rows in found.values()), found
    return found


def here(project, queries, branch=None):
    return answers(lambda: project.connect("root", branch, "shop", project.password("root", branch)), queries)


def on_stock(stock, queries, user="app"):
    subprocess.run(["chown", "-R", stock.pgdata.parent.owner(), stock.pgdata], check=True)
    stock.start(f"-p {stock.port} -k {stock.sockets}")
    try:
        return answers(
            lambda: psycopg.connect(
                host="127.0.0.1", port=stock.port, user=user, password=PASSWORD, dbname="shop", autocommit=True
            ),
            queries,
        )
    finally:
        stock.kill()


def exported(shell, branch, queries, options=""):
    stock = Database(shell.directory / f"exported{len(options)}")
    shell.run(f"neon-admin export {branch} --directory {stock.pgdata} --owner {shell.directory.owner()} {options}")
    return on_stock(stock, queries)


def check_logins(project):
    assert project.logs_in("app", PASSWORD) and not project.logs_in("dba", PASSWORD)


def test_an_import(whole, source):
    expected = at_source(source, OF_SETTINGS | OF_DATA)
    source.sql(OTHER_ICU)
    assert at_source(source, OF_DATA)["an index"] != expected["an index"]
    shell = admin_shell(whole, whole.base / "importer", PGPASSWORD=PASSWORD)
    command = f"neon-admin import-project whole --host 127.0.0.1 --port {source.port} --user mover --dbname shop"
    refusal = shell.run(command, 1)
    assert UNLOGGED in refusal and '"de-x-icu" in shop (de: 1.2 at the source' in refusal
    command += " --discard-unlogged shop.public.carts --rebuild-indexes"
    assert "sequences shop.public.tickets:" in shell.run(command, 1)
    assert "no role abd" in shell.run(f"{command} --allow-login abd", 1)
    made = json.loads(shell.run(f"{command} --discard-unlogged '*.tickets' --json 2> progress"))
    assert "lose their passwords" in (shell.directory / "progress").read_text()
    project = Follows.existing(whole, made["rows"][0]["project_id"])
    project.add_role("root", superuser=True)
    assert here(project, OF_SETTINGS | OF_DATA) == expected
    assert project.api("GET", f"{project.of()}/collations")["mismatches"] == []
    check_logins(project)
    assert here(project, OF_SETTINGS | OF_DATA, project.branch()) == expected
    replica = project.api("POST", f"{project.path}/endpoints", {"endpoint": {"type": "read_only"}})["endpoint"]
    with psycopg.connect(project.conninfo("app", None, "shop", PASSWORD), host=replica["host"]) as session:
        assert session.execute(OF_SETTINGS["search_path"]).fetchall() == expected["search_path"]
    assert here(project, OF_LIBRARIES) == at_source(source, OF_LIBRARIES)
    project.sql("insert into carts (item) values ('new')", role="root")
    for form in (f"--directory {shell.directory / 'refused'} --owner {shell.directory.owner()}", "> refused.tar"):
        assert UNLOGGED in shell.run(f"neon-admin export whole/main {form}", 1)
    assert exported(shell, "whole/main", OF_SETTINGS | OF_DATA, "--discard-unlogged 'shop.*'") == expected
    project.sql("create unlogged table never_used (n int)", role="root")
    unlogged = here(project, OF_UNLOGGED)
    project.work("suspend")
    assert exported(shell, "whole/main", OF_UNLOGGED) == unlogged
    project.purge()


def test_a_tar_stream(whole, source, new_project):
    expected = at_source(source, OF_SETTINGS | OF_DATA)
    source.sql(OTHER_ICU)
    project, shell = new_project(), admin_shell(whole, whole.base / "piper")
    backup = f"{source.bin}/pg_basebackup -h {source.sockets} -p {source.port} -U postgres -Ft -Xf -c fast -D -"
    refusal = shell.run(command := f"{backup} | neon-admin import {project.id}", 1)
    assert UNLOGGED in refusal and "accept with --rebuild-indexes" in refusal
    made = json.loads(shell.run(f"{command} --discard-unlogged 'shop.*' --rebuild-indexes --json 2> progress"))["rows"][0]
    passwords = {"passwords": "select array_agg(rolname::text order by rolname) from pg_authid where rolpassword <> ''"}
    stock = Database(shell.directory / "unpacked")
    stock.pgdata.mkdir(mode=0o700)
    ids = made["tenant"], made["timeline"]
    archive = ask_storage(whole.ps_pg_port, whole.token(Scope.PAGESERVER_API), ids, "fullbackup {} {}")
    subprocess.run(["tar", "-x", "-C", stock.pgdata], input=archive, check=True)
    assert on_stock(stock, OF_SETTINGS | OF_DATA | passwords, "postgres") == expected | {
        "passwords": [(["app", "mover", "postgres"],)]
    }


def test_a_masked_copy(source, follow):
    """It leaves out only what a rule names, and has nothing of a masked column."""
    project = follow(source, method="logical")
    rules = [rule("shop.public.orders.note", "'masked'"), KEEP_THE_REST]
    with pytest.raises(CopyFailed, match=r"cannot have the rows of shop\.pg_catalog\.pg_largeobject, shop\.public\.us_lex:"):
        copy(project, rules)
    masked = copy(project, [*rules, *left_out("shop.pg_catalog.pg_largeobject", "shop.public.us_lex")])
    project.add_role("root", masked, superuser=True)
    kept = OF_SETTINGS | {"an index": OF_DATA["an index"]}
    assert here(project, kept, masked) == at_source(source, kept)
    assert here(project, OF_DATA, masked)["rows"] == [(["masked", "masked"], 8)]
    assert project.sql("select count(*) from pg_largeobject_metadata", branch=masked) == [(0,)]


def test_physical_following(source, follow):
    expected = at_source(source, OF_SETTINGS | OF_DATA)
    project = follow(source)
    assert UNLOGGED in project.drift()
    project.api("PATCH", f"{project.path}/follow", {"accept": {"discard_unlogged": UNLOGGED.split(", ")}})
    source.sql(OTHER_ICU, "alter system set bytea_output = hex", "select pg_reload_conf()")
    wait_until(lambda: source.sql("show bytea_output") == [("hex",)], "the reload")
    expected |= at_source(source, OF_SETTINGS)
    assert "accept with --rebuild-indexes" in project.drift()
    with pytest.raises(Refusal, match="accept with --rebuild-indexes"):
        follow(source)
    with project.short_branch() as branch:
        project.add_role("root", branch, superuser=True)
        assert here(project, OF_SETTINGS | OF_DATA, branch) == expected
        assert not project.logs_in("dba", PASSWORD, branch)
    project.api("PATCH", f"{project.path}/follow", {"accept": {"rebuild_indexes": True}})
    source.stop()
    project.cut_over()
    project.add_role("root", superuser=True)
    assert here(project, OF_SETTINGS | OF_DATA) == expected
    assert here(project, OF_LIBRARIES) == {"libraries": [(1,)]}
    check_logins(project)


def test_jobs_go_on_and_a_library_that_cannot_be_loaded_is_refused(sources, follow):
    source = sources.primary(shared_preload_libraries="pg_cron, $libdir/passwordcheck.so", **{"cron.database_name": "postgres"})
    source.sql("create extension pg_cron; select cron.schedule('0 0 1 1 *', 'select 1')", database="postgres")
    with pytest.raises(Refusal, match=r"preloads passwordcheck, .*--drop-library"):
        follow(source)
    project = follow(source, accept={"drop_library": ["passwordcheck"]})
    source.stop()
    project.cut_over()
    assert project.sql("select cron.schedule('0 0 2 1 *', 'select 2')", database="postgres") == [(2,)]
    assert project.sql("show cron.database_name") == [("postgres",)]


def test_a_cutover_refuses_a_library_that_the_source_has_got_since(sources, follow):
    source = sources.primary()
    project = follow(source)
    source.sql("alter system set session_preload_libraries = auto_explain, passwordcheck", "select pg_reload_conf()")

    def refusal():
        try:
            project.api("POST", f"{project.path}/cutover", {"dry_run": True})
        except urllib.error.HTTPError as error:
            return refusal_of(error)[1]
        return ""

    assert "preloads auto_explain, passwordcheck" in wait_until(refusal, "the refusal")
    project.api(
        "PATCH", project.path, {"project": {"settings": {"preload_libraries": {"enabled_libraries": ["auto_explain"]}}}}
    )
    assert "preloads passwordcheck," in refusal()
    project.api("PATCH", f"{project.path}/follow", {"accept": {"drop_library": ["passwordcheck"]}})
    assert refusal() == ""


def test_roles_are_not_admitted_on_a_guess(source, follow):
    source.sql("revoke select on pg_hba_file_rules from mover")
    with pytest.raises(Refusal, match="unknown whether app, reader may log in"):
        follow(source, accept={"discard_unlogged": ["*"], "allow_login": []})
    project = follow(source, accept={"discard_unlogged": ["*"], "allow_login": ["app"]})
    source.stop()
    project.cut_over()
    check_logins(project)


def test_logical_following(source, follow):
    project = follow(source, method="logical")
    project.add_role("root", superuser=True)
    assert here(project, OF_SETTINGS | OF_DATA, project.branch()) == at_source(source, OF_SETTINGS | OF_DATA)
    source.sql("select lo_put(body, 0, 'CON') from docs", "refresh materialized view stale", "select lo_create(7)")
    source.sql("alter large object 7 owner to app", "update us_lex set word = 'changed' where is_custom")
    assert here(project, OF_DATA, project.branch()) == at_source(source, OF_DATA)
    assert project.compare()["state"] == "passed"
    source.sql("insert into carts (item) values ('last')", "select lo_unlink(7), lo_put(body, 3, 'T') from docs")
    source.fence()
    expected = at_source(source, OF_SETTINGS | OF_DATA | OF_UNLOGGED)
    assert project.cut_over()["warnings"] == []
    assert here(project, OF_SETTINGS | OF_DATA | OF_UNLOGGED) == expected
    assert project.sql("select count(*) from pg_largeobject_metadata") == [(1,)]
    assert not project.logs_in("dba", PASSWORD)


def test_logical_following_refuses_what_it_cannot_read_until_that_is_excluded(source, follow):
    source.sql("revoke select on us_lex from public", "select lo_create(7)")
    tables = []
    for refusal, name in (("us_lex cannot be read", "public.us_lex"), ("own large objects", "pg_catalog.pg_largeobject")):
        with pytest.raises(Refusal, match=refusal):
            follow(source, method="logical", exclude={"tables": tables})
        tables.append(name)
    project = follow(source, method="logical", exclude={"tables": tables})
    assert project.sql("select count(*) from pg_largeobject_metadata") == [(0,)]
