"""The undo of an UPDATE without WHERE, against the way by hand: a branch of the past, COPY, and UPDATE ... FROM.

Run as root: ``python -m tests.benchmarks.bench_undo [--millions 1 10] [--ways hand apply busy batches]``

The ways ``busy`` and ``batches`` run beside pgbench, which updates another column of the same rows 200 times a second.
"""

import argparse
import signal
import subprocess
import tempfile
import threading
import time
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.benchmarks.table import row
from tests.support.api_support import ApiProject
from tests.support.control_plane_support import running_whole
from tests.support.row_history import ask, commit, position

_TABLE = "create table users (id int primary key, plan text, logins int default 0, email text, seen timestamptz default now())"
_LOGIN = "\\set id random(1, {})\nupdate users set logins = logins + 1, seen = now() where id = :id\n"
_TARGETS = {"apply": "< 60 s and twice the way by hand; ten times the rows in 12 times that", "batches": "a wait < 1 s"}
_WAYS = ("hand", "apply", "busy", "batches")


def by_hand(project, lsn):
    body = {"branch": {"parent_lsn": lsn}, "endpoints": [{"type": "read_write"}]}
    past = project.api("POST", f"{project.path}/branches", body)["branch"]["id"]
    script = 'psql -Xq "$0" -c "copy users (id, plan) to stdout" | psql -Xq "$1" -vON_ERROR_STOP=1 -c "$2" -c "$3" -c "$4"'
    update = "analyze old; update users set plan = old.plan from old where old.id = users.id and users.plan = 'oops'"
    steps = ["create temp table old (id int, plan text)", "copy old from stdin", update]
    subprocess.run(["sh", "-ec", script, project.conninfo(branch=past), project.conninfo(), *steps], check=True)


@contextmanager
def longest_wait(project, rows):
    """Of pgbench's transactions, in seconds, and without the time for which they were overdue."""
    found = []
    with tempfile.TemporaryDirectory() as scratch:
        Path(scratch, "login.sql").write_text(_LOGIN.format(rows))
        argv = ["pgbench", "-nl", "-c4", "-R200", "-T3600", "-flogin.sql", project.conninfo()]
        with subprocess.Popen(argv, cwd=scratch, stdout=subprocess.DEVNULL) as pgbench:
            try:
                yield found
            finally:
                pgbench.send_signal(signal.SIGALRM)  # its time is up
        assert pgbench.returncode == 0
        lines = [line.split() for log in Path(scratch).glob("pgbench_log*") for line in log.read_text().splitlines()]
    assert project.sql("select sum(logins) from users") == [(len(lines),)]
    found.append(max(int(line[2]) - int(line[6]) for line in lines) / 1e6)


@contextmanager
def most_memory():
    """In MB, the largest private memory of a compute_ctl, which the job is, and of the backend that applies the undo."""
    found, stop = {"job": 0, "backend": 0}, threading.Event()

    def watch():
        while not stop.wait(0.25):
            for process in Path("/proc").glob("[0-9]*"):
                with suppress(OSError, IndexError):  # it has ended
                    is_job = (process / "comm").read_text().startswith("compute_ctl")
                    size = int((process / "status").read_text().split("RssAnon:")[1].split()[0]) >> 10
                    if is_job or (process / "cmdline").read_text().rstrip("\0 ").endswith(("DO", "CREATE TABLE AS")):
                        found["job" if is_job else "backend"] = max(found["job" if is_job else "backend"], size)

    (thread := threading.Thread(target=watch)).start()
    try:
        yield found
    finally:
        stop.set()
        thread.join()


def measure(whole, rows, way):
    project = ApiProject(whole)
    project.sql(_TABLE)
    project.sql(
        f"insert into users select g, 'plan ' || g % 3, 0, 'user' || g || '@example.org' from generate_series(1, {rows}) g"
    )
    lsn, mistake = position(project), commit(project, "update users set plan = 'oops'")
    began, more = time.monotonic(), ""
    if way == "hand":
        by_hand(project, lsn)
    elif way == "apply":
        with most_memory() as memory:
            report = ask(project, "undo", transaction_id=mistake["id"], apply=True)
        more = f"memory: {memory['job']} MB for the job, {memory['backend']} MB for its backend"
    else:
        with longest_wait(project, rows) as wait:
            report = ask(project, "undo", transaction_id=mistake["id"], apply=True, in_batches=way == "batches")
        more = f"longest wait {wait[0]:.2f} s"
    seconds = time.monotonic() - began
    assert project.sql("select count(*) from users where plan = 'plan ' || id % 3") == [(rows,)], report
    project.purge()
    return seconds, more


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--millions", type=float, nargs="+", default=[1])
    parser.add_argument("--ways", nargs="+", choices=_WAYS, default=_WAYS)
    arguments = parser.parse_args()
    with running_whole("bench-undo") as whole:
        for millions in arguments.millions:
            for way in arguments.ways:
                seconds, more = measure(whole, int(millions * 1e6), way)
                row(f"{millions:g} million rows: {way}", f"{seconds:.1f} s {more}", _TARGETS.get(way, ""))


if __name__ == "__main__":
    main()
