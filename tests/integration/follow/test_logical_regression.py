"""Postgres's regression database moves by logical replication. The oracle is pg_dump and a restore into stock Postgres."""

import re

import pytest

from tests.suites.servers import Server
from tests.suites.sources import fetch_tests
from tests.support.follow_support import Refusal, assert_same, plain_dump
from tests.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]

#: What the manual asks for, and what it says is not copied.
PREPARE = """
do $$declare name text; begin
    for name in select oid::regclass from pg_class c where oid >= 16384 and relkind = 'r' loop
        continue when to_regclass(name) is null;
        execute format('alter table %s replica identity full', name);
        begin
            execute format('explain select distinct 1, * from only %s', name);
        exception when undefined_function then
            execute format('drop table %s cascade', name);
        end;
    end loop;
end$$"""
DUMP = ("--no-publications", "--no-subscriptions", "--no-unlogged-table-data", "--no-blobs", "--no-tablespaces")


def test_it_equals_a_restored_dump_after_the_cutover(sources, follow):
    source = sources.primary(wal_level="logical", jit="off", max_locks_per_transaction=256)
    server = Server(source.major, source.sockets, source.port, "postgres")
    server.run_suite("regress", fetch_tests(source.major), sources.directory / "results", "--max-connections=3")
    source.sql("alter role mover superuser", PREPARE, database="regression")
    for _ in range(10):
        try:
            project = follow(source, method="logical", login={"dbname": "regression"}, waits=False)
            break
        except Refusal as refusal:
            print(message := refusal.args[1])
            named = re.search(r"(table|index) (\S+) calls a function", message)
            assert named, message
            source.sql(f"drop {named[1]} {named[2]} cascade", database="regression")
    wait_until(lambda: (status := project.status())["message"] or "copied_at" in status, "the first copy", 900, interval=1)
    project.wait_for(timeout=30)
    assert project.compare()["state"] == "passed", project.status()
    source.fence("regression")
    project.cut_over()
    project.add_role("root", superuser=True)
    project.role = "root"
    source.program("pg_dump", *DUMP, "-f", script := sources.directory / "dump", "regression")
    source.sql("create database restored template template0")
    source.program("psql", "-Xq", "--set=ON_ERROR_STOP=1", "-f", script, "restored")
    ours = project.program(source, "pg_dump", None, *DUMP, database="regression")
    assert ours.count("CREATE TABLE ") > 300
    dumps = ours, source.program("pg_dump", *DUMP, "restored").stdout
    # The comments name the owner of the catalog, which is the compute's superuser here.
    assert_same(*(sorted(line for line in plain_dump(dump) if not line.startswith("-- Name: ")) for dump in dumps))
