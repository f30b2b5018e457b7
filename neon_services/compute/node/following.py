"""How a replica follows its branch: which safekeeper it streams from, and how far it lags."""

import asyncio
import logging
import time
from collections import deque
from pathlib import Path
from typing import NamedTuple

from psycopg.conninfo import make_conninfo

from neon_services.compute.spec import ComputeSpec
from neon_services.compute_host.postgres_messages import NEEDS_PRIMARY
from neon_services.ground.error_codes import ErrorCode
from neon_services.ground.errors import NeonError
from neon_services.ground.lsn import Lsn, format_lsn, parse_lsn
from neon_services.ground.net import parse_host_port
from neon_services.protocols import pgclient

log = logging.getLogger(__name__)

LOOK_EVERY_S = 1.0
STALLED_S = 2.0  #: how long a safekeeper may withhold WAL that another safekeeper has
_SAMPLES_MAX = 86400
_CONFIRMED_WITHIN_S, _LOOK_AGAIN_S, _SLOW_ANSWER_S = 2.0, 0.02, 10.0


def _options(spec: ComputeSpec) -> str:
    return f"-c tenant_id={spec.ttid.tenant_id} timeline_id={spec.ttid.timeline_id}"


def primary_conninfo(spec: ComputeSpec, first: str | None, system_id: int, base_lsn: Lsn, passfile: Path) -> str:
    """Return a replica's primary_conninfo, in which libpq tries the safekeepers in order, beginning with ``first``.

    Owners can read this setting, so the token is in a file.
    """
    ordered = sorted(spec.safekeepers, key=lambda address: address != first)
    hosts, ports = zip(*(parse_host_port(address, what="safekeeper") for address in ordered), strict=True)
    return make_conninfo(
        spec.setting("neon.safekeeper_conninfo_options") or "",
        host=",".join(hosts),
        port=",".join(map(str, ports)),
        user="no_user",
        application_name="replica",
        options=f"{_options(spec)} system_id={system_id} from_lsn={format_lsn(base_lsn)}",
        passfile=str(passfile),
        connect_timeout=2,
    )


async def connect_safekeeper(spec: ComputeSpec, address: str) -> pgclient.PgClient:
    """Open a replication connection to a safekeeper. Raises OSError, NeonError."""
    parameters = {"user": "no_user", "replication": "true", "application_name": "compute_ctl", "options": _options(spec)}
    host, port = parse_host_port(address, what="safekeeper")
    return await pgclient.connect(host, port, parameters=parameters, password=spec.storage_auth_token)


class _Position(NamedTuple):
    flush_lsn: Lsn
    commit_lsn: Lsn


async def _ask_position(spec: ComputeSpec, address: str, patience_s: float) -> _Position | None:
    try:
        async with asyncio.timeout(patience_s):
            client = await connect_safekeeper(spec, address)
            try:
                rows = await client.query("TIMELINE_STATUS")
            finally:
                client.close()
        return _Position(*(parse_lsn(str(text)) for text in rows[0][:2])) if rows else None
    except (OSError, NeonError, ValueError) as error:  # the others are enough
        log.debug("safekeeper %s: %s", address, error)
        return None


async def _ask_positions(spec: ComputeSpec, patience_s: float) -> dict[str, _Position]:
    answers = await asyncio.gather(*(_ask_position(spec, address, patience_s) for address in spec.safekeepers))
    return {address: found for address, found in zip(spec.safekeepers, answers, strict=True) if found is not None}


async def ask_commit_lsns(spec: ComputeSpec, patience_s: float = LOOK_EVERY_S) -> dict[str, Lsn]:
    """Return the commit LSN of each safekeeper that answers in time, by address."""
    return {address: found.commit_lsn for address, found in (await _ask_positions(spec, patience_s)).items()}


async def last_commit(spec: ComputeSpec) -> Lsn:
    """Return a committed LSN that includes every commit which was acknowledged before the call. Raises NeonError.

    A client learns of its commit before the safekeepers do. If the primary crashes in between, only the next one tells them.
    """
    positions = await _ask_positions(spec, LOOK_EVERY_S)
    if 2 * len(positions) < len(spec.safekeepers):  # a busy host may only be slow
        positions = await _ask_positions(spec, _SLOW_ANSWER_S)
    if 2 * len(positions) < len(spec.safekeepers):
        raise NeonError(
            f"the replica cannot find the last commit, because only {len(positions)} of {len(spec.safekeepers)} safekeepers "
            "answer: start the others"
        )
    flushed = sorted(found.flush_lsn for found in positions.values())
    # WAL that only one of several safekeepers has was not acknowledged, and may be that of a superseded primary.
    acknowledged = flushed[-2] if len(positions) == len(spec.safekeepers) > 1 else flushed[-1]
    committed, deadline = max(found.commit_lsn for found in positions.values()), time.monotonic() + _CONFIRMED_WITHIN_S
    while committed < acknowledged:
        if time.monotonic() > deadline:
            raise NeonError(f"{NEEDS_PRIMARY}: the last commits are not confirmed", code=ErrorCode.REPLICA_NEEDS_PRIMARY)
        await asyncio.sleep(_LOOK_AGAIN_S)
        committed = max([committed, *(await ask_commit_lsns(spec)).values()])
    return committed


async def find_source(spec: ComputeSpec, lsn: Lsn) -> str:
    """Wait for a safekeeper that can stream WAL up to this LSN, and return the first."""

    async def wait_at(address: str) -> str:
        while not (found := await _ask_position(spec, address, LOOK_EVERY_S)) or found.commit_lsn < lsn:  # noqa: ASYNC110
            await asyncio.sleep(LOOK_EVERY_S / 20)
        return address

    asking = [asyncio.create_task(wait_at(address)) for address in spec.safekeepers]
    try:
        return await next(asyncio.as_completed(asking))
    finally:
        for task in asking:
            task.cancel()


class Lag:
    """A replica's lag: the WAL that was committed at each poll and has not been replayed yet."""

    def __init__(self) -> None:
        self._behind: deque[tuple[float, Lsn]] = deque()  # when a commit_lsn was first seen
        self.bytes = 0

    def note(self, commit_lsn: Lsn, replay_lsn: Lsn, now_s: float) -> None:
        """Record a reading of the lag. ``commit_lsn`` must have been read before ``replay_lsn``."""
        if not self._behind or (commit_lsn > self._behind[-1][1] and len(self._behind) < _SAMPLES_MAX):
            self._behind.append((now_s, commit_lsn))
        while self._behind and self._behind[0][1] <= replay_lsn:
            self._behind.popleft()
        self.bytes = max(0, commit_lsn - replay_lsn)

    @property
    def seconds(self) -> float:
        """Return the time since the oldest unreplayed commit LSN was first seen."""
        return time.monotonic() - self._behind[0][0] if self._behind else 0.0
