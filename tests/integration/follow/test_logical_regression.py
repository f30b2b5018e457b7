"""Postgres's regression database moves by logical replication. The oracle is pg_dump and a restore into stock Postgres."""

import re

import pytest

from tests.harness.waiting import wait_until
from tests.integration.follow.regression_source import run_regression
from tests.oracles.suites.sources import fetch_tests
from tests.support.follow_support import Refusal

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]

#: What the manual asks for, and what it says is not copied.
PREPARE = """
do $$declare name text; begin
    -- A crash leaves temporary tables, and functions that depend on them, which no dump can restore.
    for name in select nspname from pg_namespace where nspname ~ '^pg_temp_' loop
        execute format('drop schema %I cascade', name);
    end loop;
    -- Nor can it restore this rule, which the suite expects a later minor release to refuse.
    drop rule if exists "_RETURN" on rtest_t4;
    for name in select oid::regclass from pg_class c where oid >= 16384 and relkind = 'r' loop
        continue when not exists (select from pg_class where oid = to_regclass(name));
        execute format('alter table %s replica identity full', name);
        begin
            execute format('explain select distinct 1, * from only %s', name);
        exception when undefined_function then
            execute format('drop table %s cascade', name);
        end;
    end loop;
    -- From Postgres 18 on, a replica identity must not include a generated column.
    for name in select distinct attrelid::regclass from pg_attribute where attgenerated <> '' and not attisdropped
            and current_setting('server_version_num')::int >= 180000 loop
        continue when not exists (select from pg_class where oid = to_regclass(name) and relkind = 'r');
        if (select bool_and(attgenerated = '') from pg_index join pg_attribute on attrelid = indrelid and attnum = any(indkey)
                where indrelid = name::regclass and indisprimary and indimmediate) then
            execute format('alter table %s replica identity default', name);
        else
            execute format('drop table %s cascade', name);
        end if;
    end loop;
end$$"""


def test_it_equals_a_restored_dump_after_the_cutover(sources, follow):
    source = sources.primary(wal_level="logical", jit="off", max_locks_per_transaction=256)
    run_regression(source, fetch_tests(source.major), sources.directory / "results")
    source.sql("alter role mover superuser", PREPARE, database="regression")
    for _ in range(10):
        try:
            project = follow(source, method="logical", login={"dbname": "regression"}, waits=False)
            break
        except Refusal as refusal:
            print(message := refusal.args[1])
            named = re.search(r"(table|index) (\S+) (calls a function|fails a read-only check)", message)
            assert named, message
            source.sql(f"drop {named[1]} {named[2]} cascade", database="regression")
    wait_until(lambda: (status := project.status())["message"] or "copied_at" in status, "the first copy", 900, interval=1)
    project.wait_for(timeout=30)
    assert project.compare()["state"] == "passed", project.status()
    source.fence("regression")
    project.cut_over()
    project.become_superuser()
    assert project.assert_equals_restored(source, database="regression").count("CREATE TABLE ") > 300
