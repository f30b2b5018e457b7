"""The hosts of a physical source: what each one is now, our slot on it, and which one to stream from.

The WAL is streamed without the slot, and the slot is advanced beside the stream, on every host. So any host that becomes the
primary still has what we lack, and the slot can always be dropped.
"""

import asyncio
import contextlib
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Literal

from neon_services.compute.jobs.follow.follower import Login
from neon_services.ground.lsn import Lsn, format_lsn, parse_lsn
from neon_services.protocols.follow import History, Logins, Order
from neon_services.protocols.pgwire import startup_message
from neon_services.source.logins import read_logins
from neon_services.source.sessions import Session, SourceError, column, connect, rows
from neon_services.source.settings import read_settings

_PROBE_TIMEOUT_S = 8.0
_PING_TIMEOUT_S = 1.0
_STATE = """SELECT pg_is_in_recovery(), EXISTS (SELECT FROM pg_stat_wal_receiver),
    (SELECT restart_lsn::text FROM pg_replication_slots WHERE slot_name = %s)"""
_ADVANCE = """
SELECT pg_replication_slot_advance(slot_name, target) FROM pg_replication_slots,
    least(%s::pg_lsn, CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() END) AS target
WHERE slot_name = %s AND restart_lsn <= target AND NOT active
"""
START_AGAIN = "Branches and the history so far stay usable. To go on, follow it under a new project name"
_CANNOT_CONNECT_NOW = b"\0C57P03\0"

#: up: a server runs, even if it refuses us. busy: it starts, stops or hangs. down: nothing listens at its port.
Reach = Literal["up", "busy", "silent", "down"]


@dataclass(frozen=True, slots=True)
class HostStatus:
    """The result of one probe of a host."""

    host: str
    problem: str = ""  #: why nothing else is known
    reach: Reach = "up"
    system_id: str = ""
    version: int = 0
    history: History = field(default_factory=list)
    lsn: int = 0  #: the end of its WAL
    is_standby: bool = False
    has_primary: bool = False  #: the host is a standby that receives WAL
    slot_lsn: int = 0  #: 0 without a valid slot
    settings: dict[str, str] | None = None
    logins: Logins | None = None

    @property
    def wal_timeline(self) -> int:
        return self.history[-1][0]


async def probe(host: str, login: Login, slot: str) -> HostStatus:
    try:
        async with asyncio.timeout(_PROBE_TIMEOUT_S), connect(login, "database") as session:
            ((system_id, timeline, lsn, _),) = await rows(session, "IDENTIFY_SYSTEM")
            ((is_standby, has_primary, slot_lsn),) = await rows(session, _STATE, slot)
            settings, logins = await read_settings(session), await read_logins(session)
            history, version = await _history(session, int(timeline)), session.info.server_version
    except (SourceError, TimeoutError) as error:
        return HostStatus(host, str(error) or "the source does not answer", await _ping(login))
    return HostStatus(
        host,
        "",
        "up",
        system_id,
        version,
        history,
        parse_lsn(lsn),
        is_standby,
        has_primary,
        parse_lsn(slot_lsn or "0/0"),
        settings,
        logins,
    )


async def probe_all(logins: Mapping[str, Login], slot: str) -> list[HostStatus]:
    return await asyncio.gather(*(probe(host, login, slot) for host, login in logins.items()))


async def _ping(login: Login) -> Reach:
    """Find out whether the host is reachable, without libpq's own ping, which blocks.

    A name may have several addresses, of which each must refuse.
    """
    reach: Reach = "silent"
    try:
        async with asyncio.timeout(_PING_TIMEOUT_S):
            for *_, address in await asyncio.get_running_loop().getaddrinfo(login["host"], None, proto=6):
                with contextlib.suppress(ConnectionRefusedError):
                    reader, writer = await asyncio.open_connection(str(address[0]), int(login["port"]))
                    with contextlib.closing(writer):
                        reach = "busy"
                        writer.write(startup_message({"user": login["user"], "database": login.get("dbname", "postgres")}))
                        answer = await reader.read(1000)
                    return "busy" if _CANNOT_CONNECT_NOW in answer else "up" if answer else "silent"  # a proxy just closes
    except (OSError, UnicodeError):  # also a timeout
        return reach
    return "down"


async def _history(session: Session, timeline: int) -> History:
    if timeline == 1:
        return [(1, 0)]
    await session.execute("SET client_encoding = SQL_ASCII")  # the file has the names of restore points in any encoding
    ((_, content),) = await rows(session, f"TIMELINE_HISTORY {timeline}")
    return parse_history(content, timeline)


def parse_history(content: bytes, timeline: int) -> History:
    """Parse a timeline history file, in which each line has a timeline and the LSN at which it ended."""
    lines = re.findall(rb"(?m)^\s*([0-9]+)\s+([0-9A-Fa-f]+/[0-9A-Fa-f]+)", content)
    ends = [parse_lsn(lsn.decode()) for _, lsn in lines]
    return list(zip([*(int(number) for number, _ in lines), timeline], [0, *ends], strict=True))


def history_before(history: History, lsn: int) -> History:
    return [(timeline, begin) for timeline, begin in history if begin < lsn]


def divergence(status: HostStatus, history: History, end_lsn: Lsn) -> str:
    """Return why the host's WAL does not continue ours, which has this history and this end, or "" if it may."""
    common = min(end_lsn, status.lsn)
    if different := set(history_before(history, common)) ^ set(history_before(status.history, common)):
        fork = min(begin for _, begin in different)
    elif status.lsn < end_lsn and not status.is_standby:
        fork = status.lsn
    else:
        return ""
    return (
        f"the history of {status.host} has diverged: it lacks the WAL from {format_lsn(fork)} to {format_lsn(end_lsn)} that is "
        f"here, as after a failover to a standby that lagged. {START_AGAIN}"
    )


def objection(status: HostStatus, order: Order, our_version: int) -> str:
    """Return why a reachable host cannot be followed until an operator changes it or this cluster, or ""."""
    if order.system_id and status.system_id != order.system_id:
        return f"{status.host} is another database cluster, with the system identifier {status.system_id}: correct the address"
    if status.version > our_version:
        theirs, ours = (f"{version // 10000}.{version % 10000}" for version in (status.version, our_version))
        return f"{status.host} runs Postgres {theirs}, whose WAL may be new to this cluster's {ours}: update Postgres here"
    return ""


def best(statuses: Iterable[HostStatus]) -> HostStatus | None:
    """Return the primary of the newest WAL timeline, or else the standby that has the most of that timeline."""
    return max(statuses, key=lambda status: (status.wal_timeline, not status.is_standby, status.lsn), default=None)


async def drop_slot(session: Session, slot: str) -> None:
    await column(session, "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = %s", slot)


async def renew_slot(session: Session, slot: str) -> None:
    """Create the slot again, so that it keeps WAL from the last checkpoint on."""
    await drop_slot(session, slot)
    await column(session, "SELECT pg_create_physical_replication_slot(%s, true)", slot)


async def advance_slot(session: Session, slot: str, lsn: Lsn) -> None:
    await column(session, _ADVANCE, format_lsn(lsn), slot)
