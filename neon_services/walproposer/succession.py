"""Finds out whether another compute leads the timeline now. A replaced compute must not take it back when it is restarted.

Invariants: the file has the term of our last election. We give way to a proposer of a later term only while it leads, so a term
that was raised by somebody else, or a successor that is gone, keeps nobody from starting.
"""

import asyncio
import logging
from pathlib import Path

from neon_services.ground.durable import replace_durably
from neon_services.ground.errors import ConfigError, NeonError
from neon_services.walproposer.config import WalProposerConfig
from neon_services.walproposer.fetch import connect_reader

log = logging.getLogger(__name__)

PATIENCE_S = 2.0


class Superseded(NeonError):
    """Another proposer has taken the timeline since we led it."""


async def give_way(config: WalProposerConfig) -> None:
    """Raise Superseded if the current leader has a later term than this proposer's last election."""
    path = config.term_file
    if path is None or not path.exists():
        return
    text = path.read_text()
    if not text.isdecimal():
        raise ConfigError(f"{path} does not hold the term of the last election: delete it")
    answers = 0
    for answer in asyncio.as_completed([_leading_term(config, slot) for slot in range(len(config.safekeepers))]):
        term = await answer
        if term is not None and term > int(text):
            raise Superseded(
                f"another compute has taken over timeline {config.ttid.timeline_id}: it leads in term {term}, and this one led "
                f"in {text} before. If this one is to serve, stop the other, or delete {path}, and start it again"
            )
        answers += term is not None
        if answers > len(config.safekeepers) // 2:
            return  # a leader is connected to more than half of them, so one of these would know it


async def _leading_term(config: WalProposerConfig, slot: int) -> int | None:
    """The term of the leader that is connected to this safekeeper, 0 without one; None when it does not say."""
    host, port = config.safekeepers[slot]
    try:
        async with asyncio.timeout(PATIENCE_S):
            client = await connect_reader(config, slot)
            try:
                rows = await client.query("SHOW leading_term")
            finally:
                client.abort()
        return int(rows[0][0] or 0)
    except (OSError, TimeoutError, NeonError) as error:
        log.warning("safekeeper %s:%d does not report the leading term: %s", host, port, str(error) or type(error).__name__)
        return None


def remember(path: Path, term: int) -> None:
    """Durably store the term in which this proposer was elected. This call blocks."""
    try:
        replace_durably(path, str(term).encode())
    except OSError as error:
        log.warning("cannot write %s, so the next start may give way to this one: %s", path, error)
