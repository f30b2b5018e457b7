"""A week with Airflow: a pile-up at night is explained in the morning, and the upgrade to Airflow 3 fails the check."""

import re
import time
from concurrent.futures import ThreadPoolExecutor, wait
from datetime import datetime
from typing import NamedTuple

import pytest

from tests.harness.waiting import wait_until
from tests.oracles.explanations.applications import Airflow
from tests.oracles.explanations.explained import Explained, alarms, keep
from tests.oracles.explanations.pile_ups import pile_up
from tests.support.query_history import read

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]

#: 10,000 finished runs with 30 tasks and one XCom each.
OLD_RUNS = """
insert into dag_run (dag_id, run_id, run_type, state, execution_date, start_date, end_date, data_interval_start,
    data_interval_end, external_trigger, log_template_id)
select 'warehouse_load_' || g % 20, 'scheduled__' || (to_json(at) #>> '{}'), 'scheduled', 'success', at, at, at + '9 min',
    at - interval '1 hour', at, false, (select max(id) from log_template)
from generate_series(1, 10000) g, lateral (select timestamptz '2025-01-01Z' + g / 20 * interval '1 hour') moment (at);

insert into task_instance (task_id, dag_id, run_id, start_date, end_date, duration, state, try_number, max_tries, hostname,
    unixname, job_id, pool, pool_slots, queue, priority_weight, operator, queued_dttm, queued_by_job_id, pid, executor_config,
    updated_at, external_executor_id, task_display_name)
select 'load_dimension_table_' || g, dag_id, run_id, start_date, end_date, 17.5, 'success', 1, 2,
    'airflow-worker-' || g % 4 || '.airflow-worker.production.svc.cluster.local', 'airflow', 30 * id + g, 'default_pool', 1,
    'default', g, 'SQLExecuteQueryOperator', start_date, 1, 1000 + g, '\\x80057d942e', end_date, md5(id || '-' || g)::uuid,
    'load_dimension_table_' || g
from dag_run, generate_series(1, 30) g;

insert into xcom (dag_run_id, task_id, key, dag_id, run_id, value, timestamp)
select id, 'load_dimension_table_1', 'return_value', dag_id, run_id, '{"rows": 1200}', end_date from dag_run
"""
#: Alembic commits each revision with its number, so others see the number of the revision before.
HOLDERS = """
with locks as materialized (table pg_locks)
select backend_xid::text::bigint, (select version_num from alembic_version), query
from locks join pg_stat_activity using (pid)
where relation = %s and mode = 'AccessExclusiveLock' and granted
    and exists (select from locks own where own.pid = locks.pid and own.transactionid = backend_xid)"""


class Hold(NamedTuple):
    """A transaction in which ``pg_locks`` has shown ACCESS EXCLUSIVE on task_instance."""

    seconds: float
    xid: int
    revision: str
    statements: set[str]


@pytest.fixture(scope="module")
def production(whole, tmp_path_factory):
    project = Explained(whole)
    airflow = Airflow(2, tmp_path_factory.mktemp("airflow"), project.conninfo())
    airflow.migrate()
    project.sql(OLD_RUNS, "vacuum analyze")
    assert project.sql("select pg_table_size('task_instance')")[0][0] > 100 << 20
    airflow.work()
    yield project
    project.purge()


def upgrade(project, branch, directory):
    """Run the migrations of Airflow 3, and watch them. Returns their holds, longest first."""
    airflow, samples = Airflow(3, directory, project.conninfo(branch=branch)), {}
    with project.connect(branch=branch) as session, ThreadPoolExecutor() as threads:
        table = session.execute("select 'task_instance'::regclass::oid").fetchone()
        migration = threads.submit(airflow.migrate)
        while wait([migration], 0.1).not_done:
            for xid, version, statement in session.execute(HOLDERS, table):
                samples.setdefault(xid, []).append((time.monotonic(), version, statement))
    log = migration.result()
    revisions = dict(re.findall(r"Running upgrade (\w+) -> (.*)", log))
    holds = [
        Hold(seen[-1][0] - seen[0][0], xid, revisions[seen[-1][1]], {statement for *_, statement in seen})
        for xid, seen in samples.items()
    ]
    holds.sort(reverse=True)
    keep("airflow-holds", {"text": "\n".join(f"{one.seconds:6.1f} s  xid {one.xid}  {one.revision}" for one in holds)})
    keep("airflow-upgrade", {"text": log})
    return holds


def test_a_pile_up_is_explained_while_the_endpoint_sleeps(production):
    alter = "ALTER TABLE task_instance ADD COLUMN cost_center text"
    readers = 6 * [("webserver", "SELECT count(*) FROM task_instance WHERE state = 'running'")]
    report = "SELECT max(end_date) FROM task_instance WHERE dag_id = 'sales'"
    incident = pile_up(production.conninfo(), ("report", report), [("deploy", alter), *readers], 22)
    production.work("suspend")
    wait_until(lambda: production.endpoint()["current_state"] == "idle", "the suspension")
    operations = production.api("GET", f"{production.path}/operations")["operations"]

    activity = keep("airflow-activity", read(production, "activity", limit=20))
    keep("airflow-queries", read(production, "queries", limit=20))
    waits = production.lock_waits()
    keep("airflow-log", {"text": production.log()})

    assert production.endpoint()["current_state"] == "idle"
    assert production.api("GET", f"{production.path}/operations")["operations"] == operations
    worst = activity["pile_ups"][0]
    assert [(one["depth"], one["count"], one["pid"], one["application"], one["state"]) for one in worst["sessions"]] == [
        (0, 1, incident.holder, "report", "idle in transaction"),
        (1, 1, incident.waiters[0], "deploy", "waiting for AccessExclusiveLock"),
        (2, 6, None, "webserver", "waiting for AccessShareLock"),
    ]
    texts = [one["statement"]["text"] for one in worst["sessions"]]
    assert texts == [report.replace("'sales'", "$1"), alter, readers[0][1].replace("'running'", "$1")]
    for end in ("since", "until"):
        assert abs(datetime.fromisoformat(worst[end]) - getattr(incident, end)).total_seconds() < 3
    busiest = activity["busiest"][0]
    assert (busiest["wait"], busiest["statement"]["text"]) == ("Lock:relation", texts[2])
    assert busiest["seconds"] == pytest.approx(6 * 22, abs=6 * 2)
    assert {one.pid for one in waits if one.holders == [incident.holder]} == set(incident.waiters)


def test_an_empty_migration_passes_with_most_calls_checked(production):
    branch = production.make_branch("nothing")
    production.sql("select", branch=branch)
    check = keep("airflow-empty-check", production.check(branch))
    assert check["verdict"] == "pass" and not alarms(check)
    assert check["statements"] > 200 and check["checked_calls"] >= 0.9


def test_the_upgrade_fails_the_check_for_the_revision_with_the_longest_lock(production, tmp_path):
    branch = production.make_branch("airflow-3")
    longest, *others = upgrade(production, branch, tmp_path)
    check = keep("airflow-check", production.check(branch))

    assert check["verdict"] == "fail" and check["checked_calls"] >= 0.9
    finding, transaction = check["findings"][0], check["transactions"][0]
    assert (transaction["level"], transaction["xid"]) == ("fail", longest.xid)
    assert transaction["locked_seconds"] == pytest.approx(longest.seconds, abs=2)
    assert transaction["blocked"]
    assert (finding["level"], finding["kind"]) == ("fail", "lock") and "task_instance" in " ".join(finding["details"])
    beginning = finding["statement"].split()[:6]
    assert beginning and any(statement.split()[:6] == beginning for statement in longest.statements)
    listed = {
        one["xid"]
        for one in check["transactions"]
        for table in one["tables"]
        if table["table"].rpartition(".")[2] == "task_instance" and table["lock"] == "ACCESS EXCLUSIVE"
    }
    assert listed >= {one.xid for one in (longest, *others)}
