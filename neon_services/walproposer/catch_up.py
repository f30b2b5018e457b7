"""WAL for a safekeeper that lags behind the proposer's ring: it comes from another safekeeper, the donor.

Invariant: only WAL is passed on that is known to be the leader's: up to what the donor has acknowledged in this term, or, from
the donor of the election, up to where the term begins.
"""

import asyncio
import logging
import struct
import time

from neon_services.consensus.proposer import MemberPhase
from neon_services.ground.errors import NeonError, ProtocolViolation
from neon_services.ground.lsn import format_lsn
from neon_services.ground.pgtime import to_postgres_us
from neon_services.protocols import pgclient
from neon_services.protocols.safekeeper_messages import MAX_APPEND_BYTES
from neon_services.walproposer.fetch import connect_reader
from neon_services.walproposer.safekeeper import SafekeeperLink

log = logging.getLogger(__name__)

RETRY_S = 0.1
_XLOG_DATA = struct.Struct("!cQQq")


async def catch_up(link: SafekeeperLink) -> None:
    """Bring this member up to where the ring begins, or until its connection ends."""
    session, core = link.session, link.owner.core
    try:
        while _is_behind(link, session):
            for donor in core.donors():
                if donor != link.slot and core.donor_end(donor) > link.member.sent_lsn:
                    try:
                        await _feed_from(donor, link, session)
                    except (OSError, TimeoutError, NeonError) as error:
                        log.warning("safekeeper %s: catching up: %s", link, error)
                    break
            if _is_behind(link, session):
                await asyncio.sleep(RETRY_S)
    finally:
        link.feeding = False
    link.owner.pump(link.slot)


def _is_behind(link: SafekeeperLink, session: pgclient.PgClient | None) -> bool:
    ring = link.owner.ring
    return _is_served(link, session) and ring is not None and link.member.sent_lsn < ring.start


def _is_served(link: SafekeeperLink, session: pgclient.PgClient | None) -> bool:
    """Return whether the session is still the member's connection, and accepts WAL."""
    return link.session is session and link.member.phase is MemberPhase.ACTIVE


async def _feed_from(donor: int, link: SafekeeperLink, session: pgclient.PgClient | None) -> None:
    config, core, member = link.owner.config, link.owner.core, link.member
    host, port = config.safekeepers[donor]
    source = await connect_reader(config, donor)
    try:
        start = format_lsn(member.sent_lsn)
        log.info("safekeeper %s: catching up from %s:%d at %s", link, host, port, start)
        async with asyncio.timeout(config.connect_timeout_s):
            await source.start_copy_both(f"START_REPLICATION PHYSICAL {start} (term='{core.term}')")
        while _is_behind(link, session):
            async with asyncio.timeout(config.connect_timeout_s):
                body = await source.next_copy_data()
            if body is None:
                raise ConnectionResetError(f"the donor {host}:{port} ended the stream")
            if body[:1] == b"k":
                source.send_copy_data(_status(member.sent_lsn))
                continue
            if body[:1] != b"w" or len(body) < _XLOG_DATA.size:
                raise ProtocolViolation(f"unexpected {body[:1]!r} from the donor {host}:{port}")
            _, lsn, _, _ = _XLOG_DATA.unpack_from(body)
            if lsn != member.sent_lsn:
                raise ProtocolViolation(f"the donor {host}:{port} sent {format_lsn(lsn)} instead of {start}")
            # what the donor has beyond its acknowledgements is ours as well, but that is not known yet
            known = min(len(body) - _XLOG_DATA.size, core.donor_end(donor) - lsn)
            if known <= 0:
                return
            await _forward(memoryview(body)[_XLOG_DATA.size : _XLOG_DATA.size + known], link, session)
            if known < len(body) - _XLOG_DATA.size:
                return
    finally:
        source.abort()


async def _forward(data: memoryview, link: SafekeeperLink, session: pgclient.PgClient | None) -> None:
    while data:
        assert session is not None
        await session.drain()
        if not _is_served(link, session):
            return
        link.send_append(data[:MAX_APPEND_BYTES])
        data = data[MAX_APPEND_BYTES:]


def _status(lsn: int) -> bytes:
    return struct.pack("!cQQQqB", b"r", lsn, lsn, 0, to_postgres_us(time.time_ns() // 1000), 0)
