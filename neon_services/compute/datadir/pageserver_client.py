"""What compute_ctl asks of the pageserver: the basebackup, and leases on the LSN that the compute reads at."""

import asyncio
import io
import logging
import time
from collections.abc import Sequence
from pathlib import Path

from isal import isal_zlib as zlib  # twice as fast as the standard library

from neon_services.compute.datadir.slru_spool import SlruSpool
from neon_services.compute.spec import PageserverAddress
from neon_services.ground.errors import NeonError, ProtocolViolation
from neon_services.ground.ids import TenantTimelineId
from neon_services.ground.lsn import Lsn, format_lsn
from neon_services.protocols import pgclient
from neon_services.protocols.packed_statistics import PACKED_STATISTICS
from neon_services.protocols.slru_pages import ALL_SLRUS, LAZY_XACT

log = logging.getLogger(__name__)

PATIENCE_S = 10.0  # whoever has started the compute may know another pageserver by then
CONNECT_TIMEOUT_S = 5.0
FIRST_PAUSE_S = 0.5
PAUSE_FACTOR = 1.5


async def connect(address: PageserverAddress, ttid: TenantTimelineId, token: str | None) -> pgclient.PgClient:
    """Connect to the pageserver's page service. Raises OSError, NeonError."""
    options = f"-c neon.compute_mode=primary -c tenant_id={ttid.tenant_id} -c timeline_id={ttid.timeline_id}"
    parameters = {"application_name": "compute_ctl", "options": options, LAZY_XACT: ALL_SLRUS, PACKED_STATISTICS: "on"}
    return await pgclient.connect(address.host, address.port, parameters=parameters, password=token, timeout=CONNECT_TIMEOUT_S)


async def fetch_basebackup(
    address: PageserverAddress,
    ttid: TenantTimelineId,
    lsn: Lsn | None,
    token: str | None,
    *,
    patience_s: float = PATIENCE_S,
    spool: Path | None = None,
    options: Sequence[str] = (),
) -> bytes:
    """Return the uncompressed tar of the basebackup at ``lsn``, or at the last LSN that the pageserver has ingested.

    Tries for a while; raises NeonError with the last failure.
    With ``spool``, the SLRU segments are written to that directory instead.
    """
    pause_s, deadline = FIRST_PAUSE_S, time.monotonic() + patience_s
    while True:
        try:
            return await _fetch_once(address, ttid, lsn, token, io.BytesIO() if spool is None else SlruSpool(spool), options)
        except (OSError, TimeoutError, NeonError) as error:
            reason = str(error) or type(error).__name__
            if time.monotonic() + pause_s > deadline:
                at = "" if lsn is None else f" at {format_lsn(lsn)}"
                raise NeonError(
                    f"no basebackup of timeline {ttid}{at} from pageserver {address.host}:{address.port} "
                    f"in {patience_s:g} s: {reason}"
                ) from error
            log.warning("no basebackup yet: %s", reason)
        await asyncio.sleep(pause_s)
        pause_s *= PAUSE_FACTOR


async def _fetch_once(
    address: PageserverAddress,
    ttid: TenantTimelineId,
    lsn: Lsn | None,
    token: str | None,
    tar: io.BytesIO,
    options: Sequence[str],
) -> bytes:
    client = await connect(address, ttid, token)
    try:
        at = "--ingested" if lsn is None else format_lsn(lsn)
        command = " ".join((f"basebackup {ttid.tenant_id} {ttid.timeline_id} {at} --gzip --skeleton", *options))
        unpacker = zlib.decompressobj(wbits=31)
        # to the very end: an error of the server may follow the last byte of the tar
        async for chunk in client.copy_out(command):
            tar.write(unpacker.decompress(chunk))
        if not unpacker.eof:
            raise ProtocolViolation("the basebackup is truncated")
        return tar.getvalue()
    except zlib.error as error:  # type: ignore[misc]  # the stub does not say that it is one
        raise ProtocolViolation(f"the basebackup is not gzip: {error}") from error
    finally:
        client.close()


async def lease_lsn(address: PageserverAddress, ttid: TenantTimelineId, lsn: Lsn, token: str | None) -> int | None:
    """Ask the pageserver to retain history at ``lsn``.

    Return the lease's end in milliseconds since 1970, or None if it is refused.

    Raises OSError, TimeoutError or NeonError when there is no answer.
    """
    client = await connect(address, ttid, token)
    try:
        async with asyncio.timeout(10):
            rows = await client.query(f"lease lsn {ttid.tenant_id} {ttid.timeline_id} {format_lsn(lsn)} ")
    finally:
        client.close()
    if not rows or not rows[0] or rows[0][0] is None:
        return None
    if not rows[0][0].isdecimal():
        raise ProtocolViolation(f"the pageserver answered {rows[0][0]!r} to a request for a lease")
    return int(rows[0][0])
