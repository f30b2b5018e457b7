"""The history of queries, waits and locks, and the log's defaults."""

import re
import subprocess

import psycopg
import pytest

from tests.harness.waiting import wait_until
from tests.support.failover_support import Served, running_redundant
from tests.support.query_history import calls, mark, read, seconds, waiting

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]


@pytest.fixture
def shop(new_project):
    (project := new_project()).sql("create table orders (id int primary key, note text); insert into orders values (1)")
    return project


def log(project, **query):
    return project.api("POST", f"{project.of()}/logs/query", query)["logs"]


def lines(pile_up):
    return [(one["depth"], one["count"], one["state"], one["statement"]["text"]) for one in pile_up["sessions"]]


def has_pile_up(project, length):
    return any(len(one["sessions"]) == length for one in read(project, "activity")["pile_ups"])


@pytest.mark.smoke
def test_a_pile_up_is_explained_while_the_endpoint_is_suspended(shop):
    with psycopg.connect(shop.conninfo(), application_name="report") as blocker:
        blocker.execute("select count(*) from orders where note = 'first'")
        readers = [f"select * from orders where id = {n}" for n in range(3)]
        with waiting(shop, "alter table orders add total int", *readers):
            wait_until(lambda: has_pile_up(shop, 3), "the pile-up")
            (record, *_) = wait_until(lambda: log(shop, body_contains="waiting for AccessExclusiveLock"), "the log")
            pid = blocker.info.backend_pid
            blocker.commit()
    shop.work("suspend")
    activity = read(shop, "activity")
    (pile_up,) = activity["pile_ups"]
    assert lines(pile_up)[:2] == [
        (0, 1, "idle in transaction", "select count(*) from orders where note = $1"),
        (1, 1, "waiting for AccessExclusiveLock", "alter table orders add total int"),
    ]
    assert lines(pile_up)[2][::2] == (2, "waiting for AccessShareLock")
    assert lines(pile_up)[2][3] == "select * from orders where id = $1"
    assert (pile_up["sessions"][0]["pid"], pile_up["sessions"][0]["application"]) == (pid, "report")
    assert activity["busiest"][0]["wait"] == "Lock:relation" and activity["points"]
    assert f"Process holding the lock: {pid}." in record["message"]
    waiter = str(pile_up["sessions"][1]["pid"])
    assert record["attributes"] == {"pid": waiter, "role": "neondb_owner", "database": "neondb"}
    assert calls(shop)["select * from orders where id = $1"] == 3
    assert shop.endpoint()["current_state"] == "idle"


def test_each_session_of_a_queue_is_shown_once(shop):
    queue = ["create index on orders (note)", "delete from orders", "truncate orders", "table orders"]
    with psycopg.connect(shop.conninfo()) as blocker:
        blocker.execute("update orders set id = id")
        with waiting(shop, *queue):
            (pile_up,) = wait_until(lambda: has_pile_up(shop, 5) and read(shop, "activity")["pile_ups"], "the pile-up")
            blocker.commit()
    assert [(depth, text) for depth, _, _, text in lines(pile_up)[1:]] == list(enumerate(queue, 1))


def test_a_prepared_transaction_and_a_row_lock_are_named(shop):
    shop.configure(max_prepared_transactions="1")
    shop.sql("begin", "update orders set note = 'mine'", "prepare transaction 'forgotten'")
    with waiting(shop, "delete from orders where id = 1", "update orders set id = 2"):
        wait_until(lambda: has_pile_up(shop, 3), "the pile-up")
        shop.sql("rollback prepared 'forgotten'")
    assert lines(read(shop, "activity")["pile_ups"][0]) == [
        (0, 1, "prepared transaction", ""),
        (1, 1, "waiting for a row", "delete from orders where id = $1"),
        (2, 1, "waiting for a row", "update orders set id = $1"),
    ]


def test_calls_equal_those_of_pgbench_across_suspensions(whole, shop, tmp_path):
    (script := tmp_path / "script.sql").write_text("\\set id random(1, 100)\nselect note from orders where id = :id\n")
    total = 0
    for protocol in ("simple", "prepared", "extended", "simple"):
        command = [whole.binary("pgbench"), "-n", "-c", "2", "-t", "150", "-M", protocol, "-f", script, shop.conninfo()]
        total += int(re.search(r"actually processed: (\d+)", subprocess.check_output(command, text=True))[1])
        shop.work("suspend")
    assert sum(count for text, count in calls(shop).items() if "select note" in text) == total == 1200
    assert not read(shop, "queries")["gaps"]
    branch = shop.make_branch("copy")
    shop.sql("select note from orders where id = 5", branch=branch)
    assert calls(shop, branch)["select note from orders where id = $1"] == 1


def test_an_idle_endpoint_is_suspended_with_its_last_calls(whole, shop):
    endpoint_id = shop.endpoint()["id"]

    def shorten(state):
        endpoint = state.projects[shop.id].endpoints[endpoint_id]
        endpoint.suspend_timeout_s, endpoint.version = 3, endpoint.version + 1

    whole.decide(shorten)
    shop.work("restart")
    shop.sql(*["table orders"] * 5)
    wait_until(lambda: read(shop, "activity") and shop.endpoint()["current_state"] == "idle", "the suspension", interval=0.5)
    shop.sql("table orders")
    wait_until(lambda: shop.endpoint()["current_state"] == "idle", "the suspension")
    assert calls(shop)["table orders"] == 6 and not read(shop, "queries")["gaps"]


def test_a_reset_of_the_statistics_loses_no_later_call(shop):
    shop.sql("create extension pg_stat_statements", *["table orders"] * 5)
    assert calls(shop)["table orders"] == 5
    shop.sql("select pg_stat_statements_reset()", *["table orders"] * 2)
    assert calls(shop)["table orders"] == 7 and "or reset" in read(shop, "queries")["notes"][0]


def test_a_backend_that_reports_no_activity_is_still_busy(shop):
    shop.configure(track_activities="off")
    shop.sql("select pg_sleep(3)")
    assert "Timeout:PgSleep" in [one["wait"] for one in read(shop, "activity")["busiest"]]


def test_a_statement_that_got_slower_comes_first(shop):
    shop.sql("select pg_sleep(0.001)", "select pg_sleep(0.2), 1")
    since = mark(shop)
    shop.sql("select pg_sleep(0.1)", "select pg_sleep(0.2), 1")
    first = read(shop, "queries", since=since, sort="slower")["queries"][0]
    assert (first["statement"]["text"], first["calls"], first["previous"]["calls"]) == ("select pg_sleep($1)", 1, 1)
    assert first["mean_ms"] >= 100 > first["previous"]["mean_ms"]


_QUOTINGS = [
    "'planted'",
    "'it''s planted'",
    r"E'it\'s planted'",
    "U&'planted'",
    "N'planted'",
    "$$planted$$",
    "$a$ $$ planted $a$",
    "'a'\n'planted'",
    "/* a /* nested */ planted */ 'a'",
    "-- planted\n'a'",
    "7654321::text",
    "7654321.5e-3::text",
    "x'7654321'::text",
]


def test_no_literal_leaves_the_compute(whole, shop):
    statements = [f"select {literal}, {n} as c{n} from orders" for n, literal in enumerate(_QUOTINGS)]
    if whole.major < 19:
        shop.sql("alter role neondb_owner set standard_conforming_strings = off")
        statements = [text for text in statements if "U&" not in text] + [r"select 'it\'s planted' from orders"]
    statements.append(f"select 1, '{'planted ' * 200}' from orders")  # pg_stat_activity cuts it
    with shop.connect() as blocker:
        blocker.execute("begin; lock orders; set my.tenant = planted")
        with waiting(shop, *statements):
            wait_until(lambda: has_pile_up(shop, 1 + len(statements)), "the pile-up")
            blocker.execute("commit")
    shop.sql("comment on table orders is 'planted'", "do $$ begin perform 'planted'; end $$", "set my.id = 7654321")
    shop.sql("select 1 as of_a_superuser", role="root")
    assert "comment on table orders is $1" in calls(shop)
    shop.work("suspend")
    stored = read(shop, "activity") and next(whole.base.rglob(f"_queries/{shop.endpoint()['id']}")).read_bytes()
    assert b"from orders" in stored and not re.search(rb"planted|7654321|of_a_superuser", stored)


def test_recording_writes_no_wal_and_keeps_no_endpoint_awake(shop):
    replica = shop.add_replica()
    shop.query("select count(*) from orders", uri=shop.endpoint_uri(replica))
    assert calls(shop, endpoint_id=replica)["select count(*) from orders"] == 1
    with shop.connect("root") as session:
        before = session.execute("select pg_snapshot_xmax(pg_current_snapshot())::text").fetchone()
        used, since = shop.endpoint()["last_active"], mark(shop)
        while seconds([read(shop, "queries", since=since)]) < 4:
            mark(shop)
        assert seconds([{"since": used, "until": shop.endpoint()["last_active"]}]) <= 1
        assert session.execute("select pg_snapshot_xmax(pg_current_snapshot())::text").fetchone() == before
    assert shop.sql("select set_config('neon.statements', '', true)", role="root")[0][0].startswith("[[")
    assert shop.sql("show neon.statements") == [("",)]


def test_a_cursor_that_only_selects_a_password_is_recorded(shop):
    cursor = "declare c cursor for select {} from logins {}"
    shop.sql("create table logins (id int, password text)")
    for parts in (
        ('id, "password"', "where id = 1"),
        ("id", "where password in ('secret')"),
        ("concat(password, 'secret')", ""),
    ):
        shop.sql("begin", cursor.format(*parts), "commit")
    assert [text for text in calls(shop) if "declare" in text] == [cursor.format('id, "password"', "where id = $1")]


def test_a_text_in_another_encoding_hides_no_other(shop):
    shop.sql("create database bytes encoding 'SQL_ASCII' locale 'C' template template0", role="root")
    with psycopg.connect(shop.conninfo(database="bytes"), client_encoding="SQL_ASCII") as session:
        session.execute(b'select 1 as "\xff"')
    shop.sql("table orders")
    assert {'select $1 as "\ufffd"', "table orders"} <= calls(shop).keys()


def test_texts_need_the_rights_of_the_log(shop):
    def refusal(**limits):
        key = shop.api("POST", "/api_keys", {"key_name": str(limits), "project_id": shop.id, **limits})["key"]
        return [shop.refused("GET", f"{shop.of()}/history/{kind}", key=key)[0] for kind in ("activity", "queries")]

    assert refusal(read_only=True) == refusal(role="viewer") == [403, 403]
    assert refusal(role="developer", branch_id=shop.make_branch("staging")) == [403, 403]
    shop.protect()
    assert refusal(role="developer") == [403, 403]
    for parameters in ("since=yesterday", "since=2020-01-01T00:00:00Z&until=2020-01-02T00:00:00Z", "sort=size", "limit=0"):
        assert shop.refused("GET", f"{shop.of()}/history/queries?{parameters}")[0] == 422


def test_the_log_has_slow_statements_without_passwords_whatever_its_prefix(shop):
    shop.sql("alter system set log_line_prefix = '%a '", "alter system set log_timezone = 'Asia/Tokyo'", role="root")
    shop.work("restart")
    with shop.connect() as session:
        session.execute("select pg_sleep(1.05), 'hidden0' as first")
        session.execute("begin; lock orders")
        with waiting(shop, f"select {', '.join(_QUOTINGS[:10]).replace('planted', 'hidden')} from orders"):
            wait_until(lambda: log(shop, body_contains="still waiting"), "the log")
            session.execute("commit")
    with shop.connect("root") as session:
        session.execute("set log_min_duration_statement = 0")
        for literal in _QUOTINGS[:10]:
            session.execute(f'select 1 as "it\'s", 2 as a$b$, {literal.replace("planted", "hidden")}')
        session.execute("set neon.log_strings = on")
        session.execute("select 'shown'")
        session.execute("create role slow password 'hidden1'")
        session.execute("do $$ begin alter role slow password 'hidden2'; end $$")
        session.execute("select 'hidden3' as password")
        session.execute("select %s as token", ["hidden4"])
        session.execute("prepare p as select 'postgres://a:hidden5@b'")
        session.execute("execute p")
        session.execute(f"select length('{'x' * 100_000}')")
        session.execute("select 1 as password, 2 as last")
    wait_until(lambda: log(shop, body_contains="2 as last"), "the log")
    (record,) = log(shop, body_contains="pg_sleep(1.05), '?' as first")
    assert record["message"].startswith("duration: ") and record["attributes"]["role"] == "neondb_owner"
    stored = next(shop.whole.base.rglob(f"{shop.endpoint()['id']}.log")).read_text()
    assert "Statement: select '?', '?', E [truncated]" in stored and "select 'shown'" in stored
    assert "hidden" not in stored and "create role slow [the rest" in stored and "x" * 9000 not in stored


def test_it_survives_a_failover_and_a_lost_host_is_a_gap():
    with running_redundant("queries", offline_s=7) as whole:
        project = Served(whole, "shop", standby=False)
        project.query("select true as before")
        assert calls(project)["select $1 as before"] == 1
        project.wait_until_watched()
        (lost := project.host).kill()
        wait_until(lambda: project.query("select 1, 2 as after"), "the failover", 120)
        activity = read(project, "activity")
        assert "does not answer" in activity["notes"][0] and not activity["suspended"]
        assert "select $1 as before" not in calls(project)
        unknown = seconds(activity["gaps"])
        lost.start()
        wait_until(lambda: "select $1 as before" in calls(project), "the old host")
        wait_until(lambda: project.endpoint_id not in project.stored().departed, "the removal there")
        activity = read(project, "activity")
        assert calls(project).keys() >= {"select $1 as before", "select $1, $2 as after"}
        assert not activity["notes"] and 0 < seconds(activity["gaps"]) < unknown
