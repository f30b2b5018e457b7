"""Indexes of another collation version, by the API and the metric. The tests change the stored version, not the host's."""

import re
import urllib.request

import psycopg
import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.support.compute_fixture import generate_english_locale

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]

SHOP = 'the "shop" & ü'
SCHEMA = """
    create type pair as (n int, name text collate "de-x-icu");
    create domain pairs as pair[];
    create type span as range (subtype = text, collation = "de-x-icu");
    create table t (id int primary key, plain text, de text collate "de-x-icu", c text collate "C", j jsonb, p pairs, s span);
    create index "by ""key"" 100%" on t (plain);
    create index by_json on t (j);
    create index by_both on t (id) where (plain, de) > ('a', 'b');
    create index by_expression on t ((de < 'm'));
    create index by_nested_type on t (p);
    create index by_range on t using gist (s);
    create index sound_included on t (id) include (de);
    create index sound_c on t (c, de collate "C");
    create index sound_current on t (c collate "fr-x-icu");
    create index sound_gin on t using gin (j);
    create table parts (id int, name text) partition by hash (id);
    create table part partition of parts for values with (modulus 1, remainder 0);
    create index on parts (name);
"""


def check(project):
    return project.api("GET", f"{project.of()}/collations")


def alerts(project):
    with urllib.request.urlopen(f"{project.whole.control._agent_url}/metrics") as answer:
        samples = [sample for family in text_string_to_metric_families(answer.read().decode()) for sample in family.samples]
    return [sample.labels for sample in samples if sample.name == "compute_agent_endpoint_collation_mismatch"]


def create_shop(project):
    """conda-forge's 16 has no ICU. There a locale of glibc, which has a version too, stands in for its collations."""
    create = 'create database "the ""shop"" & ü" template template0'
    if project.sql("select 1 from pg_collation where collname = 'de-x-icu'"):
        project.sql(f"{create} locale_provider icu icu_locale 'en'")
        return
    generate_english_locale()
    project.work("suspend")  # a process maps the locale archive once
    project.sql(f"{create} locale 'en_US.UTF-8'")
    with project.connect("root", database=SHOP) as session:
        for language in ("de", "fr", "sv"):
            session.execute(f"""create collation pg_catalog."{language}-x-icu" (locale = 'en_US.UTF-8')""")


def test_the_indexes_are_named_until_the_owner_has_rebuilt_them(new_project):
    project = new_project()
    create_shop(project)
    project.sql(SCHEMA, database=SHOP)
    assert check(project) == {"mismatches": [], "unchecked": {}}
    with project.connect("root", database=SHOP) as session:
        session.execute("update pg_database set datcollversion = '1' where datname = current_database()")
        session.execute("update pg_collation set collversion = '2' where collversion is not null and collname <> 'fr-x-icu'")

    default, german = check(project)["mismatches"]
    assert (default["database"], default["collation"], default["stored_version"]) == (SHOP, "default", "1")
    assert default["indexes"] == [f"public.{name}" for name in ('"by ""key"" 100%"', "by_both", "by_json", "part_name_idx")]
    assert (german["collation"], german["stored_version"], german["index_count"]) == ('pg_catalog."de-x-icu"', "2", 4)
    assert german["indexes"] == [f"public.by_{name}" for name in ("both", "expression", "nested_type", "range")]
    (alert,) = alerts(project)
    assert alert["endpoint_id"] == project.endpoint()["id"] and f"public.by_range in {SHOP}" in alert["indexes"]

    project.sql(*(f"reindex index concurrently {name}" for name in default["indexes"] + german["indexes"]), database=SHOP)
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        project.sql('alter collation "de-x-icu" refresh version', database=SHOP)
    assert project.api("POST", f"{project.of()}/collations/refresh", {"database": SHOP})["mismatches"] == []
    assert alerts(project) == []
    project.work("suspend")
    project.sql('create index on t (c collate "sv-x-icu")', database=SHOP)
    assert check(project)["mismatches"] == []


def test_a_start_with_other_libraries_rebuilds_the_indexes(new_project):
    project = new_project()
    create_shop(project)
    project.sql(SCHEMA, database=SHOP)

    def move_to_another_host():
        with project.connect("root", database=SHOP) as session:
            session.execute("update pg_collation set collversion = '2' where collname = 'de-x-icu'")
            session.execute("""update pg_shdescription set description = replace(description, '"glibc', '"another glibc')""")
        project.work("restart")

    def files():
        return dict(project.sql("select relname::text, relfilenode from pg_class where relname ~ '^by|^so'", database=SHOP))

    before = files()
    move_to_another_host()
    project.sql("select count(*) from t", database=SHOP)  # it waits for the rebuild
    rebuilt = {name for name, file in files().items() if file != before[name]}
    assert rebuilt == {"by_both", "by_expression", "by_nested_type", "by_range"}
    assert check(project)["mismatches"] == []

    settings = {"pg_settings": {"neon_collations.rebuild_indexes": "off"}}
    project.api("PATCH", f"{project.path}/endpoints/{project.endpoint()['id']}", {"endpoint": {"settings": settings}})
    move_to_another_host()
    assert [one["collation"] for one in check(project)["mismatches"]] == ['pg_catalog."de-x-icu"']


def test_data_without_a_record_of_their_libraries_are_checked(new_project):
    project = new_project()
    create_shop(project)
    project.sql(SCHEMA, database=SHOP)
    with project.connect("root", database=SHOP) as session:
        session.execute("update pg_collation set collversion = '2' where collname = 'de-x-icu'")
        session.execute("""update pg_shdescription set description = regexp_replace(description, '"glibc[^"]*"', '""')""")
    project.work("restart")
    project.sql("select count(*) from t", database=SHOP)
    assert check(project)["mismatches"] == []


def test_the_past_does_not_use_indexes_of_another_version(new_project):
    project = new_project()
    create_shop(project)
    project.sql(SCHEMA, database=SHOP)
    project.sql(
        'create table words (word text collate "C" primary key)',
        "insert into words select chr(letter) || n from unnest(array[65, 66, 97, 98]) letter, generate_series(1, 500) n",
        database=SHOP,
    )
    with project.connect("root", database=SHOP) as session:
        # The index now has the order of "C" under the name of another collation, as if that one's rules had changed.
        german = "(select oid from pg_collation where collname = 'de-x-icu')"
        session.execute(f"update pg_attribute set attcollation = {german} where attname = 'word' and attrelid >= 16384")
        session.execute(f"update pg_index set indcollation = {german}::text::oidvector where indrelid = 'words'::regclass")
        session.execute(f"update pg_collation set collversion = '2' where oid = {german}")
        (lsn,) = session.execute("select pg_current_wal_flush_lsn()::text").fetchone()
    lookups = "select count(*) from words a where (select true from words b where b.word = a.word)"
    assert project.sql(lookups, database=SHOP) != [(2000,)], "the index misses no row, so the test shows nothing"

    past = project.conninfo(database=SHOP).replace(project.endpoint()["id"], project.main)
    with psycopg.connect(past, options=f"neon_lsn:{lsn}", autocommit=True) as session:
        assert session.execute(lookups).fetchall() == [(2000,)]
        session.execute("set enable_seqscan = off")

        def indexes_for(condition):
            plan = session.execute(f"explain select id from t where {condition}").fetchall()
            return set(re.findall(r"\b(?:by|sound)_\w+", str(plan)))

        assert indexes_for("j = '1'") == {"by_json"}, "the default collation has not changed"
        assert indexes_for("""c collate "fr-x-icu" = 'a'""") == {"sound_current"}
        assert indexes_for("""c = 'a' and de collate "C" = 'b'""") == {"sound_c"}
        for condition in ("(plain, de) > ('a', 'b')", "de < 'm'", "p = '{}'", "s && '[a,b]'"):
            assert not indexes_for(condition) & {"by_both", "by_expression", "by_nested_type", "by_range"}


def test_what_cannot_be_checked_or_refreshed_is_named(new_project):
    project = new_project()
    project.sql("create database closed allow_connections false")
    assert check(project)["unchecked"] == {"closed": 'database "closed" is not currently accepting connections'}
    refresh = f"{project.of()}/collations/refresh"
    assert project.refused("POST", refresh, {"database": "typo"}) == (422, 'database "typo" does not exist')
    assert project.refused("POST", refresh, {"database": ""})[0] == 422
    bare = project.api("POST", f"{project.path}/branches", {})["branch"]["id"]
    assert "has no read-write endpoint" in project.refused("GET", f"{project.of(bare)}/collations")[1]
