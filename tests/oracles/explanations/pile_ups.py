"""Make sessions queue for a lock."""

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from typing import NamedTuple

import psycopg

from tests.harness.waiting import wait_until


class Incident(NamedTuple):
    holder: int
    waiters: list[int]
    since: datetime
    until: datetime


def pile_up(conninfo, holding, waiting, seconds):
    """An idle transaction has run ``holding``, and each of ``waiting`` joins the queue in turn. All roll back in the end.

    Each of them is an application's name and a statement.
    """

    def connect(application):
        session = stack.enter_context(psycopg.connect(conninfo, application_name=application))
        return session, session.info.backend_pid

    def attempt(session, statement):
        session.execute(statement)
        session.rollback()

    with contextlib.ExitStack() as stack:
        observer = stack.enter_context(psycopg.connect(conninfo, autocommit=True))
        waiters = [(*connect(application), statement) for application, statement in waiting]
        threads = stack.enter_context(ThreadPoolExecutor(len(waiting)))
        holder, holder_pid = connect(holding[0])
        holder.execute(holding[1])
        since, attempts = datetime.now(UTC), []
        for session, pid, statement in waiters:
            attempts.append(threads.submit(attempt, session, statement))
            is_waiting = f"select from pg_locks where pid = {pid} and not granted"
            wait_until(lambda query=is_waiting: observer.execute(query).rowcount, f"{statement} to wait")
        time.sleep(seconds)  # this is the incident's length
        holder.rollback()
        until = datetime.now(UTC)
        for one in attempts:
            one.result()
    return Incident(holder_pid, [pid for _, pid, _ in waiters], since, until)
