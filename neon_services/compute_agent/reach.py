"""Whether this host reaches the storage that its endpoints need. One probe of each node serves all endpoints.

Failures are counted in probes, not by the clock, so an agent that was itself stalled accuses no node.
"""

import asyncio
from collections.abc import Collection, Iterable
from urllib.parse import urlsplit

from neon_services.compute_agent.wanted import Wanted
from neon_services.ground.errors import ConfigError
from neon_services.ground.net import parse_host_port
from neon_services.protocols import pgwire
from neon_services.protocols.health import Cause, Problem

_TIMEOUT_S = 2.5
_MISSES_MAX = 3


async def answering(addresses: Collection[str]) -> list[str]:
    """Those of these ``host:port`` at which a service answers. The kernel accepts a connection for one that hangs, too."""

    async def answers(address: str) -> bool:
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                reader, writer = await asyncio.open_connection(*parse_host_port(address, what="address"))
                try:
                    writer.write(pgwire.GSSENC_REQUEST_PACKET)  # which is refused, also where TLS would begin
                    return bool(await reader.read(1))
                finally:
                    writer.close()
        except (OSError, ConfigError):
            return False

    found = await asyncio.gather(*map(answers, addresses))
    return [address for address, is_there in zip(addresses, found, strict=True) if is_there]


def _safekeepers(wanted: Wanted) -> list[str]:
    """Those whose quorum it needs."""
    spec = wanted.config["spec"]
    return list(map(str, spec.get("safekeeper_connstrings") or ())) if spec.get("mode", "Primary") == "Primary" else []


def _pageservers(wanted: Wanted) -> list[str]:
    """One, if it is given as the control plane gives it."""
    address = urlsplit(str(wanted.config["spec"].get("pageserver_connstring"))).netloc.rpartition("@")[2]
    return [address] if ":" in address else []


class Reach:
    def __init__(self) -> None:
        self._misses: dict[str, int] = {}

    async def probe(self, running: Iterable[Wanted]) -> None:
        """One round."""
        addresses = {address for wanted in running for address in (*_safekeepers(wanted), *_pageservers(wanted))}
        self._misses = {
            address: self._misses.get(address, 0) + 1 for address in addresses.difference(await answering(addresses))
        }

    def problem(self, wanted: Wanted) -> Problem | None:
        """Of an endpoint that runs or starts."""
        if not self._misses:
            return None
        members = _safekeepers(wanted)
        if (lost := self._unreachable(members)) and 2 * len(lost) >= len(members):
            return Problem(Cause.SAFEKEEPERS, f"the compute host cannot reach the safekeepers at {', '.join(lost)}")
        if lost := self._unreachable(_pageservers(wanted)):
            return Problem(Cause.PAGESERVER, f"the compute host cannot reach the pageserver at {lost[0]}")
        return None

    def _unreachable(self, addresses: list[str]) -> list[str]:
        return [address for address in addresses if self._misses.get(address, 0) >= _MISSES_MAX]
