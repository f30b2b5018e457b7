"""Each branch of a logical follower has a state that its source had, also while the source is being written to."""

import subprocess
from datetime import datetime

import psycopg
import pytest

from tests.harness.waiting import wait_until
from tests.support.api_support import now
from tests.support.backup_support import admin_shell
from tests.support.compute_fixture import Database
from tests.support.follow_support import repeating

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]

SCHEMA = """
create table docs (id int primary key, body oid, ticket int); insert into docs values (1, lo_from_bytea(0, '1'), 0);
create sequence tickets;
create materialized view counted as select count(*) from orders;
create materialized view merged as select 1 id, count(*) from orders; create unique index on merged (id);
"""
EXTENSION = """
create extension address_standardizer_data_us; insert into us_lex (seq, word, stdword, token) values (1, 'own', 'OWN', 1);
grant select on all tables in schema public to public; grant select on all sequences in schema public to public
"""
#: One transaction, after which every kind of data has the number of orders.
WRITE = """
set role app; insert into orders default values; select lo_unlink(body) from docs;
update docs set body = lo_from_bytea(0, (select count(*) from orders)::text::bytea), ticket = nextval('tickets');
refresh materialized view counted; refresh materialized view concurrently merged;
reset role; update us_lex set token = (select count(*) from orders) where is_custom
"""
STATE = """
select (select count(*) from orders), (select count from counted), (select count from merged),
    (select token from us_lex where is_custom),
    (select encode(lo_get(body), 'escape')::int from docs join pg_largeobject_metadata on oid = body),
    (select last_value >= ticket from tickets, docs)
"""


def orders_in(project, branch=None):
    """Their number, with which all other data must agree."""
    project.add_role(role := f"root_{branch}", branch, superuser=True)
    ((orders, *others, is_sequence_ahead),) = project.sql(STATE, role=role, branch=branch)
    assert others == [orders] * 4 and is_sequence_ahead
    return orders


def new_branch(project, **wish):
    """The branch, and the warning of its operation."""
    made = project.api("POST", f"{project.path}/branches", {"branch": wish, "endpoints": [{"type": "read_write"}]})
    return made["branch"], made["operations"][0].get("warning", "")


def exported_state(shell, project, password):
    stock = Database(shell.directory / "exported")
    shell.run(f"neon-admin export {project.id}/main --directory {stock.pgdata} --owner {shell.directory.owner()}")
    subprocess.run(["chown", "-R", stock.pgdata.parent.owner(), stock.pgdata], check=True)
    stock.start(f"-p {stock.port} -k {stock.sockets}")
    try:
        with psycopg.connect(host="127.0.0.1", port=stock.port, user="exporter", password=password, dbname="shop") as session:
            return session.execute(STATE).fetchall()
    finally:
        stock.kill()


def test_branches_and_a_forced_cutover_have_all_kinds_of_data_of_one_moment(whole, sources, follow):
    source = sources.managed(SCHEMA)
    source.sql(EXTENSION)
    project = follow(source, method="logical")
    project.wait_first_time(source)
    moments, seen, password = [], [], project.add_role("exporter", superuser=True)
    assert project.notes() == ["first"]  # a state that has this role
    with repeating(source, WRITE, pause_s=0.05):
        for _ in range(3):
            ((committed,),) = source.sql("select count(*) from orders")
            branch, warning = new_branch(project)
            seen.append(orders_in(project, branch["id"]))
            assert warning or seen[-1] >= committed
            moments.append(now())
        assert seen[-1] > seen[0]
        for moment in moments[:2]:
            branch, _ = new_branch(project, parent_timestamp=moment)
            assert datetime.fromisoformat(branch["parent_timestamp"]) < datetime.fromisoformat(moment)
            orders = orders_in(project, branch["id"])
        assert orders_in(project, project.branch(parent_lsn=branch["parent_lsn"])) == orders
        shell = admin_shell(whole, whole.base / "busy-exporter")
        ((exported_orders, *others, _),) = exported_state(shell, project, password)
        assert others == [exported_orders] * 4
        ((between,),) = project.sql("select pg_current_wal_flush_lsn()::text")
        wait_until(lambda: not new_branch(project)[1], "a later state")
        status, refusal = project.refused("POST", f"{project.path}/branches", {"branch": {"parent_lsn": between}})
        assert status == 422 and "no state of the source" in refusal
        assert "forced" in project.cut_over(force=True)["warnings"][0]
    assert orders_in(project) >= seen[-1]
    assert orders_in(project, project.branch(parent_timestamp=moments[1])) == orders


def test_an_open_transaction_delays_new_states_but_neither_rows_nor_the_cutover(sources, follow):
    source = sources.managed(SCHEMA)
    source.sql(EXTENSION)
    project = follow(source, method="logical")
    assert project.compare()["state"] == "passed"
    with source.connect("postgres") as elsewhere:
        elsewhere.execute("begin; select pg_current_xact_id()")
        source.sql(WRITE)
        branch, warning = new_branch(project)
        assert "transaction" in warning and orders_in(project, branch["id"]) == 1
        wait_until(lambda: project.sql("select count(*) from orders") == [(2,)], "the row")
        source.fence()
        project.cut_over()
    assert orders_in(project) == 2
    project.sql("insert into orders (note) values ('here')")
    assert project.notes(parent_timestamp=now())[-1] == "here"


def test_a_branch_at_a_time_that_was_not_verified_says_which_time_it_has(sources, follow):
    """The first large object of a source has the same effect as a migration."""
    source = sources.managed("create table docs (id int primary key, body oid)")
    project = follow(source, method="logical")
    project.wait_first_time(source)
    timeline = project.timeline()
    with project.copied_again(), source.connect("shop") as holding:
        holding.execute("begin; select pg_current_xact_id()")  # the fresh copy's slot waits for this transaction
        source.sql("set role app; insert into docs values (1, lo_from_bytea(0, 'first'))")
        moments = [now()]
        wait_until(lambda: project.timeline() != timeline, "the follower to notice", 30)
        assert project.notes() == ["first"]
        moments.append(now())
        holding.execute("commit")
    for moment in moments:
        branch, warning = new_branch(project, parent_timestamp=moment)
        assert project.sql("table docs", branch=branch["id"]) == []
    assert branch["parent_timestamp"] in warning
    assert datetime.fromisoformat(branch["parent_timestamp"]) < datetime.fromisoformat(moments[0])
    assert project.sql("set role app", "select lo_get(body) from docs", branch=project.branch()) == [(b"first",)]
