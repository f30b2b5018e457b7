"""The history of waits against pg_wait_sampling, and its blockers against Postgres's own log."""

import os
import subprocess
from collections import Counter

import pytest

from neon_services.local.services import POSTGRES
from tests.harness.waiting import wait_until
from tests.oracles.explanations.applications import libpq_environment
from tests.oracles.explanations.explained import Explained, keep
from tests.oracles.explanations.pile_ups import pile_up
from tests.support.query_history import read

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]

TABLES = """
create table stock (id int primary key, amount int); insert into stock select g, 0 from generate_series(1, 100) g;
create table prices (id int); create table events (id int)"""
NAP = "select pg_sleep(0.2 * random())"
#: Each script has two clients more than the one before. They mostly wait, so the load needs little CPU.
SCRIPTS = (
    f"insert into events values (1); {NAP}",
    f"begin; lock prices; {NAP}; commit",
    f"begin; update stock set amount = amount + 1 where id = 1; {NAP}; commit",
    f"begin; select pg_advisory_xact_lock(1); {NAP}; commit",
)
CLIENTS = "select array_agg(pid) from pg_stat_activity where application_name = 'pgbench' having count(*) = 20"
#: The extension samples every 10 ms. It also counts idle sessions and idle background workers, and no use of the CPU.
PROFILE = """
select replace(event_type || ':' || event, 'Extension:Extension', 'Extension'), sum(count)::int from pg_wait_sampling_profile
where event_type not in ('Activity', 'Client') and pid = any (%s) group by 1"""
UPDATE = "update stock set amount = 1 where id = 7"
#: What the idle transaction has run, and what waits for it.
INCIDENTS = {
    "table": ("select from stock", ["alter table stock add note text", *3 * ["select count(*) from stock"]]),
    "writers": (UPDATE, ["create index on stock (amount)", "delete from stock where id = 8", "truncate stock", "table stock"]),
    "row": (UPDATE, 4 * [UPDATE]),
    "key": ("insert into stock values (500)", 2 * ["insert into stock values (500)"]),
    "advisory": ("select pg_advisory_xact_lock(7)", 3 * ["select pg_advisory_xact_lock_shared(7)"]),
}


def shares(counts):
    return {wait: 100 * count / counts.total() for wait, count in counts.items()}


def test_the_shares_of_waits_agree_with_pg_wait_sampling(whole, tmp_path):
    project = Explained(whole, settings={"preload_libraries": {"enabled_libraries": ["pg_wait_sampling"]}})
    project.add_role("root", superuser=True)
    project.sql("create extension pg_wait_sampling", role="root")
    project.sql(TABLES)
    environment, loads = os.environ | libpq_environment(project.conninfo()), []
    with project.connect("root") as root:
        for number, script in enumerate(SCRIPTS, 1):
            (file := tmp_path / f"{number}.sql").write_text(script)
            command = [POSTGRES / str(whole.major) / "bin/pgbench", "-n", "-T300", f"-c{2 * number}", "-f", file]
            loads.append(subprocess.Popen(command, env=environment))
        (pids,) = wait_until(lambda: root.execute(CLIENTS).fetchone(), "pgbench's sessions")
        assert [load.wait() for load in loads] == [0] * len(SCRIPTS)
        expected = shares(Counter(dict(root.execute(PROFILE, [pids]).fetchall())))

    activity, counts = read(project, "activity"), Counter()
    for busy in activity["busiest"]:
        if busy["wait"] != "CPU" and not busy["wait"].startswith("Client:"):
            counts[busy["wait"]] += busy["seconds"]
    found = shares(counts)
    pairs = {wait: (found.get(wait, 0), expected.get(wait, 0)) for wait in sorted(found | expected)}
    keep("wait-shares", {"text": "\n".join(f"{ours:5.1f} {theirs:5.1f}  {wait}" for wait, (ours, theirs) in pairs.items())})
    assert sum(share > 5 for share in expected.values()) >= 4
    assert all(abs(ours - theirs) <= 5 for ours, theirs in pairs.values())
    assert counts.total() == pytest.approx(300 * 20, rel=0.1)  # all 20 clients wait nearly all the time
    project.purge()


@pytest.mark.parametrize("kind", INCIDENTS)
def test_the_log_of_lock_waits_names_the_same_blockers(whole, kind):
    (project := Explained(whole)).sql(TABLES)
    holding, waiting = INCIDENTS[kind]
    pile_up(project.conninfo(), ("holder", holding), [("waiter", statement) for statement in waiting], 5)
    logged = project.lock_waits()
    found = keep(f"pile-up-{kind}", read(project, "activity"))["pile_ups"][0]  # a short one may follow as the queue drains
    first, *waiters = found["sessions"]

    holders, waiting_pids = {pid for one in logged for pid in one.holders}, {one.pid for one in logged}
    assert (first["depth"], {first["pid"]}) == (0, holders - waiting_pids)
    assert sum(one["count"] for one in waiters) == len(waiting_pids) == len(waiting)
    # A waiter also blocks those behind it in the queue, if their modes conflict.
    ahead = {pid for one in logged for pid in one.queue[: one.queue.index(one.pid)]}
    assert holders <= {one["pid"] for one in found["sessions"] if one["pid"]} <= holders | ahead
    project.purge()
