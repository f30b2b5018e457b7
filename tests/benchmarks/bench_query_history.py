"""What the query history costs under pgbench, how long a week takes to read, and the time of a migration check.

Run as root: ``python -m tests.benchmarks.bench_query_history [--seconds 60] [--statements 1000]``

Two runs of pgbench differ by more than 1 %, so the cost is the CPU time of all that records: compute_ctl, its sessions and the
compute agent. That includes their other work, which docs/benchmarks.md subtracts.
"""

import argparse
import random
import statistics
import subprocess
import time
from pathlib import Path

from neon_services.compute_agent.queries import store
from neon_services.protocols.query_history import KEPT_S, READING_S, SLICE_S, Counters, Reading, Records, Run, Statement
from tests.benchmarks.table import row
from tests.support.api_support import ApiProject
from tests.support.control_plane_support import running_whole
from tests.support.query_history import read
from tests.support.row_history import ask

_WAITS = ("CPU", "IPC:SyncRep", "Lock:transactionid", "Extension")


def cpu_s(pid):
    return sum(int(path.read_text().split()[0]) for path in Path(f"/proc/{pid}/task").glob("*/schedstat")) / 1e9


def parent(pid):
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


def machine_cpu_s():
    user, nice, system, _, _, irq, softirq = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + irq + softirq) / 100


def recording(whole, project, seconds):
    pgbench = whole.binary("pgbench")
    subprocess.run([pgbench, "-iq", "-s", "10", project.conninfo()], check=True, capture_output=True)
    sessions = [pid for (pid,) in project.sql("select pid from pg_stat_activity where application_name = 'compute_ctl'")]
    pids = [*sessions, parent(parent(sessions[0])), whole.control.agent.popen.pid]
    for name, options in (("pgbench", []), ("pgbench -S", ["-S"])):
        before = sum(map(cpu_s, pids)), machine_cpu_s()
        command = [pgbench, "-n", "-c", "16", "-T", str(seconds), *options, project.conninfo()]
        subprocess.run(command, check=True, capture_output=True)
        share = (sum(map(cpu_s, pids)) - before[0]) / (machine_cpu_s() - before[1])
        row(f"{name}, 16 clients: CPU time of compute_ctl and the agent", f"{100 * share:.2f} %", "")


def timed(work):
    began = time.monotonic()
    work()
    return time.monotonic() - began


def week(whole, project):
    """Fill the endpoint's file as 20 busy backends with 200 statements would."""
    path, now = next(whole.base.rglob(f"_queries/{project.endpoint()['id']}")), int(time.time())
    names = [f"{random.getrandbits(48):012x}" for _ in range(200)]
    with store.opened(path) as opened:
        for at in range(now - now % READING_S - KEPT_S, now - 3600, READING_S):
            slices = range(at, at + READING_S, SLICE_S)
            waits = [(start, random.choice(_WAITS), name, 10) for start in slices for name in random.sample(names, 20)]
            reading = Reading(at, at + READING_S, [Counters(name, 5000, 900_000, 5000, 20_000) for name in names])
            counted = [Statement(name, "db", "app", f"select {name}") for name in names]
            store.add(
                opened,
                [Run(now - KEPT_S, now - 3600, 0)],
                Records([(at, at + READING_S)], waits, [], [reading], [], counted),
                now,
            )
    row("a busy week on disk", f"{path.stat().st_size >> 20} MB", "")
    for hours in (1, 24, 168):
        since = time.strftime("%FT%TZ", time.gmtime(now - 3600 * (hours + (hours < 168))))
        took = [
            timed(lambda kind=kind, since=since: read(project, kind, since=since, limit=20)) for kind in ("activity", "queries")
        ]
        row(f"{hours} hours of it: activity, queries", f"{took[0]:.2f} s, {took[1]:.2f} s", "")


def check(whole, count):
    project, tables = ApiProject(whole), 100
    for n in range(tables):
        project.sql(
            f"create table t{n} (id int primary key, parent int, name text, added timestamptz); create index on t{n} (parent);"
            f"insert into t{n} select g, g % 100, g, now() from generate_series(1, 2000) g; analyze t{n}"
        )
    pairs = random.sample([(a, b) for a in range(tables) for b in range(tables)], count)
    query = "select a.name, count(*) from t{} a join t{} b on b.parent = a.id where a.id = 1 and b.added < now() group by 1"
    project.sql(*(query.format(*pair) for pair in pairs))
    project.sql(*(f"alter table t{n} add note text" for n in range(20)), branch=(branch := project.make_branch("migration")))
    checked = ask(project, "check", branch)["check"]["checked_statements"]
    took = statistics.median(timed(lambda: ask(project, "check", branch)) for _ in range(3))
    row(f"a check of {checked:,} statements", f"{took:.1f} s", "< 15 s for 1,000")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=int, default=60)
    parser.add_argument("--statements", type=int, default=1000)
    arguments = parser.parse_args()
    with running_whole("bench-queries", agent_options=()) as whole:
        recording(whole, project := ApiProject(whole), arguments.seconds)
        week(whole, project)
        check(whole, arguments.statements)


if __name__ == "__main__":
    main()
