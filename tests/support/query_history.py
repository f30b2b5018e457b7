"""The query history and the migration check, by the API."""

import contextlib
import threading
from collections import Counter
from datetime import UTC, datetime
from urllib.parse import urlencode

import psycopg

from tests.harness.waiting import wait_until
from tests.support.row_history import ask


def read(project, kind, branch=None, **parameters):
    path = f"{project.path}/branches/{branch or project.main}/history/{kind}"
    return project.api("GET", f"{path}?{urlencode({'limit': 1000} | parameters)}")


def calls(project, branch=None, **parameters):
    """The calls of each statement, by its text."""
    found = Counter()
    for one in read(project, "queries", branch, **parameters)["queries"]:
        found[one["statement"]["text"]] += one["calls"]
    return found


def mark(project):
    """A moment that separates the readings before it from those after it."""
    until = read(project, "queries")["until"]
    wait_until(lambda: datetime.now(UTC) > datetime.fromisoformat(until), "the next second")
    return until


def seconds(periods):
    return sum((datetime.fromisoformat(one["until"]) - datetime.fromisoformat(one["since"])).total_seconds() for one in periods)


@contextlib.contextmanager
def waiting(project, *statements, **login):
    """Run each statement in a session of its own, which has to wait for a lock. The block has to release that."""
    threads = []

    def run(session, statement):
        with session:
            session.execute(statement)

    with project.connect("root") as watcher:
        for statement in statements:
            pid = (session := psycopg.connect(project.conninfo(**login), autocommit=True)).info.backend_pid
            threads.append(threading.Thread(target=run, args=(session, statement)))
            threads[-1].start()
            query = f"select from pg_locks where pid = {pid} and not granted"
            wait_until(lambda query=query: watcher.execute(query).rowcount, f"a wait of {statement}")
    yield
    for thread in threads:
        thread.join()


def check(project, *migration, **body):
    """Run the statements on a new branch, and check it."""
    branch = project.make_branch(f"migration-{len(project.branches())}")
    project.sql("select 1", *migration, branch=branch)
    report = ask(project, "check", branch, **body)
    assert not isinstance(report, str), report
    return report["check"]
