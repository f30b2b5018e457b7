"""Moving in, and the way back."""

import json
from datetime import datetime

import pytest

from tests.harness.manual import documented
from tests.harness.waiting import wait_until
from tests.support.api_support import OWNER
from tests.support.backup_support import admin_shell

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long, pytest.mark.quick]

NOTES = "select note from orders order by id"


@pytest.fixture(scope="module")
def shell(whole):
    return admin_shell(whole, whole.base / "mover")


def test_it_waits_for_a_clean_stop(shell, sources, follow):
    source = sources.primary()
    project = follow(source)
    source.sql("create unlogged table cache (n int)")
    project.wait_first_time(source)
    before, command = source.clock(), documented("sudo neon-admin cutover", {"shop": project.id})
    assert "shop.public.cache: make them LOGGED" in shell.run(f"{command} --check", 1)
    assert project.refused("POST", f"{project.path}/cutover")[0] == 422
    shell.run(f"neon-admin source {project.id} --discard-unlogged 'shop.*.cache'")
    assert "shop.public.cache" in shell.run(f"{command} --check")
    assert "nothing has changed: the source is running" in shell.run(f"{command} --timeout 1", 1)
    with shell.background(f"{command} --json 2> progress") as cutover:
        wait_until(lambda: "waiting" in (shell.directory / "progress").read_text(), "it to wait")
        source.sql("insert into orders (note) values ('last')")
        source.stop()
        result = json.loads(cutover.communicate(timeout=120)[0])
    assert "unlogged tables will be empty: shop.public.cache" in (shell.directory / "progress").read_text()
    project.query("insert into orders (note) values ('here')", uri=f"{result['message']}&hostaddr=127.0.0.1")
    project.work("suspend")
    assert project.sql(NOTES) == [("first",), ("last",), ("here",)]
    assert project.notes(parent_timestamp=before) == ["first"]
    assert "follows" not in project.branches()["main"]
    assert "cut over already" in shell.run(command, 1)

    source.start()
    source.sql("insert into orders (note) values ('too late')")
    wait_until(lambda: source.slots() == [], "the slot to be dropped")
    assert project.notes() == ["first", "last", "here"]


def test_an_unlogged_table_of_the_last_moment_stops_it(sources, follow):
    source = sources.primary()
    project = follow(source)
    assert project.refused("POST", f"{project.path}/cutover")[0] == 423
    source.sql("create schema late; create unlogged table late.cart (id serial, gone int); create index on late.cart (id)")
    source.sql("create unlogged sequence tickets; create unlogged table dropped (); drop table dropped")
    source.stop()
    with pytest.raises(AssertionError, match=r"sequences shop\.late\.cart, shop\.public\.tickets: make"):
        project.cut_over()
    project.api("PATCH", f"{project.path}/follow", {"accept": {"discard_unlogged": ["shop.late.cart", "*.tickets"]}})
    project.cut_over()
    assert project.sql("table late.cart") == []


def test_after_a_crash_only_force_helps(shell, sources, follow):
    source = sources.primary()
    project = follow(source)
    source.stop()  # this shutdown checkpoint must not count later
    source.start()
    before = source.clock()
    source.sql("insert into orders (note) values ('arrived')")
    after = source.clock()
    wait_until(lambda: project.notes() == ["first", "arrived"], "the commit")
    source.stop("immediate")
    project.wait_for("waiting", "cannot connect")
    assert "no clean shutdown" in shell.run(f"neon-admin cutover {project.id} --timeout 1", 1)
    result = json.loads(shell.run(f"neon-admin cutover {project.id} --force --json"))
    times = (before[:23] + before[26:], result["rows"][0]["last_commit_at"], after)
    assert sorted(times, key=datetime.fromisoformat) == list(times)
    assert project.sql("insert into orders (note) values ('here')", NOTES) == [("first",), ("arrived",), ("here",)]


def test_a_source_that_has_started_again_unseen_is_not_cut_over(sources, follow):
    source = sources.primary()
    project = follow(source)
    source.stop()
    project.wait_for("waiting", "has shut down cleanly")
    (source.pgdata / "pg_hba.conf").write_text("local all all trust\n")
    source.start()
    source.sql("insert into orders (note) values ('unseen')")
    status, message = project.refused("POST", f"{project.path}/cutover", {})
    assert status == 423 and "no clean shutdown" in message


def test_a_switchover_is_no_cutover(sources, follow):
    old = sources.primary()
    new = sources.standby(old)
    project = follow(old, new)
    old.stop()
    wait_until(lambda: "could still be promoted" in project.refused("POST", f"{project.path}/cutover", {})[1], "the obstacle")
    new.promote()
    new.sql("insert into orders (note) values ('after')")
    wait_until(lambda: project.notes() == ["first", "after"], "the new primary's commit")
    new.stop()
    project.cut_over()
    assert project.sql(NOTES) == [("first",), ("after",)]


def test_the_way_back_by_logical_replication(sources, follow):
    source = sources.primary()
    project = follow(source)
    project.api("PATCH", project.path, {"project": {"settings": {"enable_logical_replication": True}}})
    source.stop()
    project.cut_over()
    project.sql("create publication back for all tables", "select pg_create_logical_replication_slot('back', 'pgoutput')")
    project.sql("insert into orders (note) values ('here')", role=OWNER)
    source.start()
    options = "copy_data = false, create_slot = false"
    source.sql(
        f"create subscription back connection $c${project.conninfo(OWNER, None, 'shop')}$c$ publication back with ({options})"
    )
    wait_until(lambda: source.sql(NOTES) == [("first",), ("here",)], "the row")


def test_it_takes_the_last_settings_of_a_hardened_source(sources, follow):
    source = sources.primary(intervalstyle="iso_8601")
    source.sql("drop schema public", "revoke all on database postgres from public", database="postgres")
    project = follow(source, accept={"discard_unlogged": ["postgres.*"]})
    own = project.endpoint()["settings"]["pg_settings"] | {"intervalstyle": "sql_standard"}
    project.api(
        "PATCH", f"{project.path}/endpoints/{project.endpoint()['id']}", {"endpoint": {"settings": {"pg_settings": own}}}
    )
    source.stop()
    source.start("-c max_prepared_transactions=20 -c track_commit_timestamp=on -c timezone=Asia/Tokyo")
    source.sql("insert into orders (note) values ('stamped')")
    wait_until(lambda: project.notes() == ["first", "stamped"], "the commit")
    queries = "show timezone", "show max_prepared_transactions", "select max(pg_xact_commit_timestamp(xmin)) from orders"
    expected = list(map(source.sql, queries))
    source.stop()
    project.cut_over()
    assert [project.sql(query, role=OWNER) for query in queries] == expected
    assert project.sql("show intervalstyle") == [("sql_standard",)]
    project.add_role("later")
    assert project.sql("select current_user", role="later") == [("later",)]


def test_the_check_rehearses_it(sources, follow):
    source = sources.primary()
    source.sql("revoke connect on database shop from public", "grant connect on database shop to mover")
    source.sql("alter role mover set session_preload_libraries = plpgsql")
    project = follow(source, accept={"discard_unlogged": ["postgres.*"]})
    source.sql("alter database postgres allow_connections false")
    for harm, cause, cure in (
        ("template1 allow_connections false", "did not start", "template1 allow_connections true"),
        ("shop set session_preload_libraries = absent", "could not log in", "shop reset all"),
    ):
        with source.connect("shop") as session:
            session.execute(f"alter database {harm}")
            assert cause in project.drift()
            session.execute(f"alter database {cure}")
    project.cut_over(dry_run=True)
    assert list(project.branches()) == ["main"]
    source.stop()
    assert project.query(NOTES, uri=f"{project.cut_over()['connection_uri']}&hostaddr=127.0.0.1") == [("first",)]
