"""Tells a postmaster that hangs from one that is busy.

The probe needs no free connection slot: a child of the postmaster answers an SSL request before it takes one. A late answer
alone proves nothing, so a probe counts as missed only if the postmaster has neither run nor been ready to run meanwhile.
"""

import asyncio
import re
from pathlib import Path

from neon_services.protocols import pgwire

PERIOD_S = 3.0
#: Counted in probes, not by the clock: a compute_ctl that was itself stalled accuses nobody.
MISSES_MAX = 6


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


def _context_switches(pid: int) -> list[str] | None:
    """None while it is ready to run, or has ended."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return None
    return None if re.search(r"(?m)^State:\s+[RZ]", status) else re.findall(r"ctxt_switches:\s+(\d+)", status)


async def wait_for_hang(pid: int, socket: Path) -> None:
    """Return when the postmaster hangs."""
    misses = 0
    while misses < MISSES_MAX:
        before = _context_switches(pid)
        is_answered, _ = await asyncio.gather(_is_answered(socket), asyncio.sleep(PERIOD_S))
        # A superuser may have removed the socket, and an idle postmaster then has no reason to run.
        is_missed = not is_answered and socket.exists() and before is not None and before == _context_switches(pid)
        misses = misses + 1 if is_missed else 0
