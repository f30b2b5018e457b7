"""Finds a compute whose postmaster or walproposer hangs, and one whose commits make no progress.

An idle postmaster has no reason to run, so it is given one: a connection. That needs no free slot, because its child answers an
SSL request before it takes one. It does cost a fork and a line of ``log_connections``, so a postmaster that the kernel shows
to be waiting for connections is not asked.
"""

import asyncio
import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from neon_services.compute.node.children import children_of
from neon_services.compute_host.hangs import KILL_AFTER, PERIOD_S, REPORT_AFTER, Stillness, read_proc
from neon_services.ground.process import notify_systemd
from neon_services.protocols import pgwire
from neon_services.protocols.health import Cause

_STALL_AFTER = 3  # periods
_WAITS_FOR_CLIENTS = re.compile(r"ep_poll|do_epoll_wait|do_select|poll_schedule_timeout")


@dataclass(frozen=True, slots=True)
class Progress:
    """The facts about a compute from which a hang is detected."""

    proposer_pid: int | None
    commit_lsn: int
    has_waiting_commits: bool
    #: The number of compute_ctl's own query that Postgres has not answered yet; None between two queries.
    query_number: int | None


async def _is_answered(socket: Path) -> bool:
    try:
        async with asyncio.timeout(PERIOD_S):
            reader, writer = await asyncio.open_unix_connection(socket)
            try:
                writer.write(pgwire.SSL_REQUEST_PACKET)
                return bool(await reader.read(1))
            finally:
                writer.close()
    except OSError:  # also a timeout, and a full backlog
        return False


async def _accepts(pid: int, socket: Path) -> bool:
    """Return, after one period, whether the postmaster accepts connections.

    A superuser may have removed the socket, which is no hang.
    """
    if _WAITS_FOR_CLIENTS.match(read_proc(pid, "wchan")):
        return await asyncio.sleep(PERIOD_S, result=True)
    is_answered, _ = await asyncio.gather(_is_answered(socket), asyncio.sleep(PERIOD_S))
    return is_answered or not socket.exists()


def _stuck_child(postmaster: int) -> str:
    """Describe for a message the postmaster's first child that is stopped or waits for a device, or return ""."""
    for child in children_of(postmaster):
        if state := re.search(r"(?m)^State:\s+[TtD] \((.*)\)", read_proc(child, "status")):
            return f"; its process {child} is in the state {state[1]!r}"
    return ""


async def wait_for_hang(pid: int, socket: Path, progress: Callable[[], Progress]) -> str:
    """Return the name of the process that hangs. Meanwhile the agent is told of trouble in each period, and of its end."""
    stillness, before, reported = {"Postgres": Stillness(), "the walproposer": Stillness()}, progress(), ""
    uncommitted = unanswered = 0
    while True:
        accepts, now = await _accepts(pid, socket), progress()
        periods = {
            "Postgres": stillness["Postgres"].look(pid, is_excused=accepts),
            "the walproposer": stillness["the walproposer"].look(now.proposer_pid) if now.proposer_pid else 0,
        }
        uncommitted = uncommitted + 1 if now.has_waiting_commits and now.commit_lsn == before.commit_lsn else 0
        unanswered = unanswered + 1 if now.query_number is not None and now.query_number == before.query_number else 0
        name, before, trouble = max(periods, key=periods.__getitem__), now, ""
        if periods[name] >= KILL_AFTER:
            return name
        if periods[name] >= REPORT_AFTER:
            trouble = f"{Cause.HANG} {name} hangs"
        elif max(uncommitted, unanswered) >= _STALL_AFTER:
            what = "commits wait" if uncommitted >= _STALL_AFTER else "Postgres does not answer a query of its statistics"
            trouble = f"{Cause.STALL} {what}{_stuck_child(pid)}"
        if trouble or reported:
            notify_systemd(f"X_TROUBLE={trouble}", may_drop=True)
        reported = trouble
