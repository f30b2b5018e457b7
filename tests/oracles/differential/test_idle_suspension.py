"""The automatic suspension, against a stock Postgres that never stops.

The endpoint's client connects again when its session has been closed, as psql does, and repeats nothing but the statement that
got no answer. It must see what the uninterrupted client of stock Postgres sees.
"""

import contextlib
import random
import time
from datetime import datetime

import pytest

from tests.harness import seeds
from tests.harness.waiting import wait_until
from tests.oracles.differential.kept_sessions import CASES, SCHEMA
from tests.support.control_plane_support import running_whole
from tests.support.kept_sessions import Keeping
from tests.support.stock_server import stock_with_root
from tests.support.wire import SYNC, Wire, parse

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.postgres]

TIMEOUT_S = 1
_OBJECTS = """
create extension if not exists dblink; create unlogged table s.scratch (n int generated always as identity);
create function s.shuffle() returns void language sql set seed = 0.25 as ''; grant all on s.scratch to public
"""
#: For each reason to stay awake: statements that give a session such state, and one that ends it if any does.
STATES = {
    "advisory_lock": (
        ["select pg_advisory_lock(7)", "select pg_advisory_lock_shared(1, 2)"],
        "select pg_advisory_unlock_all()",
    ),
    "listen": (["listen news", "do $$begin listen nested; end$$"], "unlisten *"),
    "temporary_objects": (
        ["create temp table notes as select 5 n", "create function pg_temp.f() returns int return 1"],
        "discard temp",
    ),
    "held_cursor": (["declare pages cursor with hold for select generate_series(1, 9)"], "close all"),
    "settings": (
        ["set search_path = s", "set role tenant", "select s.enter('a')", "set timezone = 'Asia/Tokyo'", "set work_mem = 77"],
        "reset all; reset role",
    ),
    "prepared_statements": (["prepare one as select 1"], "deallocate all"),
    "replication": (
        ["select pg_create_physical_replication_slot('mine', false, true) is null"],
        "select pg_drop_replication_slot('mine')",
    ),
    "random_seed": (["select s.shuffle()", "select setseed(0.5)"], None),
    "library": (["select dblink_get_connections()"], None),
}
#: The proxy restores these for a kept session.
RESUMED = ("settings", "prepared_statements")
#: What drivers do on each connection, and state that is over.
HARMLESS = [
    "set application_name = shop; set extra_float_digits = 3; set client_min_messages = warning; set intervalstyle = iso_8601",
    parse("cached", "select 1") + SYNC,
    "begin; set local work_mem = 99; select pg_advisory_xact_lock(3); create temp table t () on commit drop; commit",
    "begin isolation level serializable read only; commit",
    "set enable_seqscan = on",
    "insert into s.scratch default values",
]
PROBES = [
    "select classid, objid, mode from pg_locks where locktype = 'advisory' and pid = pg_backend_pid() order by 1, 2, 3",
    "select pg_listening_channels() order by 1",
    "select name from pg_cursors order by 1",
    "select name, statement from pg_prepared_statements where from_sql order by 1",
    "select to_regclass('pg_temp.notes') is null, to_regproc('pg_temp.f') is null",
    "select slot_name from pg_replication_slots where temporary and active_pid = pg_backend_pid()",
    "select session_user, current_user, coalesce(current_setting('app.tenant', true), '')",
    "select current_setting(name) from unnest('{search_path,TimeZone,DateStyle,cpu_tuple_cost}'::text[]) name",
    "select current_setting('work_mem') = '77kB', current_setting('default_transaction_isolation')",
    "select count(*), max(n) from s.scratch",
]


@pytest.fixture(scope="module")
def whole():
    with running_whole("idle") as running:
        yield running


@pytest.fixture(scope="module")
def stock(whole):
    yield from stock_with_root(whole)


@pytest.fixture(scope="module", params=[False, True], ids=["plain", "kept"])
def project(request, whole):
    made = Keeping(whole, f"idle-{request.param}", keep_sessions=request.param, settings={"pg_settings": {"timezone": "UTC"}})
    made.keeps = request.param
    made.suspend()

    def hurry(state):  # the API takes no less than a minute
        state.project_of_endpoint(made.endpoint_id)[1].endpoints[made.endpoint_id].suspend_timeout_s = TIMEOUT_S

    whole.decide(hurry)
    made.change(pooler_enabled=False)  # the control plane reads that decision before it writes this one
    return made


class Clients(contextlib.AbstractContextManager):
    """One of the endpoint and one of stock Postgres."""

    def __init__(self, project, stock):
        self._project, self._ours, self._theirs, self._history = project, project.connect(), Wire(stock), []

    def __exit__(self, *_):
        self._ours.__exit__()
        self._theirs.__exit__()

    def _ask(self, step):
        for _ in range(3):
            with contextlib.suppress(OSError):  # the connection is closed
                if (said := self._ours.ask(step))[-1][0] == "Z":
                    return said
            assert not self._project.keeps, self._ours.error
            self._ours.__exit__()
            self._ours = self._project.connect()
        raise AssertionError(f"no session lasts for one statement: {self._ours.error}")

    def do(self, steps):
        for step in steps:
            self._history.append(step[:120])
            ours, theirs = self._ask(step), self._theirs.ask(step)
            assert ours == theirs, f"{ours} instead of {theirs} after {self._history[-25:]}"
            if ours[-1] != ("Z", b"I"):
                self.do(["rollback"])


def leave_idle(project):
    """Wait for the suspension, or until several attempts at it have been refused. Returns the API's reasons for that."""

    def outcome():
        endpoint = project.endpoint()
        if endpoint["current_state"] == "idle":
            return [[]]
        idle_s = time.time() - datetime.fromisoformat(endpoint["last_active"]).timestamp() if "last_active" in endpoint else 0
        return [endpoint["kept_awake_by"]] if "kept_awake_by" in endpoint and idle_s > TIMEOUT_S + 3 else None

    return wait_until(outcome, "the suspension, or a reason against it", 60)[0]


@pytest.fixture
def clients(project, stock):
    with Clients(project, stock) as pair:
        pair.do([f"set client_min_messages = error; {SCHEMA}; {_OBJECTS}; reset client_min_messages"])
    with Clients(project, stock) as pair:
        yield pair


@pytest.mark.parametrize("reason", STATES)
def test_state_keeps_the_endpoint_awake_until_it_ends(project, clients, reason):
    (statement, *_), release = STATES[reason]
    clients.do([statement])
    assert leave_idle(project) == ([] if project.keeps and reason in RESUMED else [reason])
    clients.do([*PROBES, *(["select random()"] if reason == "random_seed" else [])])
    if release is not None:
        clients.do([release])
        assert leave_idle(project) == []
        clients.do(PROBES)


def test_what_a_reconnection_restores_keeps_nothing_awake(project, clients):
    clients.do(HARMLESS)
    assert leave_idle(project) == []
    clients.do(PROBES)


def test_random_sessions_see_no_difference(project, clients):
    choose = random.Random(seeds.current())
    steps = [step for statements, release in STATES.values() if release for step in (*statements, release)]
    of_roles_and_settings = ("role", "custom_setting", "set_config", "set_local", "rolled_back", "authorization", "settings")
    steps += [step for name in of_roles_and_settings for step in CASES[name][0]]
    suspensions = 0
    for number in range(12):
        clients.do(choose.choices([*steps, HARMLESS[-1]], k=choose.randrange(1, 4)))
        if number % 4 == 3:
            clients.do(
                ["discard all", "select pg_drop_replication_slot(slot_name) from pg_replication_slots where slot_name = 'mine'"]
            )
        suspensions += not leave_idle(project)
        clients.do(PROBES)
        if choose.random() < 0.5:
            clients.do(["discard all"])
    assert suspensions >= 3


def test_statements_that_cross_the_suspension_lose_nothing(project, clients):
    """Each takes a lock at about the moment of the decision."""
    choose = random.Random(seeds.current())
    for _ in range(6):
        time.sleep(TIMEOUT_S + choose.uniform(-0.01, 0.04))  # it aims at a race, and waits for nothing
        clients.do(["insert into s.scratch default values; select pg_advisory_lock(7)"])
        assert leave_idle(project) == ["advisory_lock"]
        clients.do([PROBES[0], PROBES[-1], "select pg_advisory_unlock_all()"])


def test_large_unlogged_tables_keep_it_awake_and_survive_a_planned_stop(project, clients):
    clients.do(
        ["create unlogged table s.large with (fillfactor = 10) as select n, repeat('x', 700) from generate_series(1, 9000) n"]
    )
    assert leave_idle(project) == ["unlogged_tables"]
    project.suspend()
    clients.do(["select count(*), sum(n) from s.large", "truncate s.large"])
    assert leave_idle(project) == []


def test_scheduled_jobs_keep_it_awake(project):
    path = f"{project.path}/endpoints/{project.endpoint_id}"
    project.api("PATCH", path, {"endpoint": {"settings": {"preload_libraries": {"enabled_libraries": ["pg_cron"]}}}})
    project.suspend()
    project.sql("create extension pg_cron")
    assert leave_idle(project) == []
    job = project.sql("select cron.schedule('0 0 29 2 *', 'select')")
    assert leave_idle(project) == ["cron_jobs"]
    project.sql(f"select cron.alter_job({job}, active := false)")
    assert leave_idle(project) == []
