"""Whether this host reaches the storage that its endpoints need. One probe of each node serves all endpoints."""

from collections.abc import Iterable
from urllib.parse import urlsplit

from neon_services.compute_agent.wanted import Wanted
from neon_services.protocols.health import Cause, Problem
from neon_services.protocols.links import LinkWatch

_SILENT_MAX_S = 7.0


def _safekeepers(wanted: Wanted) -> list[str]:
    """Return the safekeepers of which the endpoint needs a quorum. Only a primary has any."""
    spec = wanted.config["spec"]
    return list(map(str, spec.get("safekeeper_connstrings") or ())) if spec.get("mode", "Primary") == "Primary" else []


def _pageservers(wanted: Wanted) -> list[str]:
    """Return the pageserver's address as a list of one, or none if the connection string lacks the control plane's form."""
    address = urlsplit(str(wanted.config["spec"].get("pageserver_connstring"))).netloc.rpartition("@")[2]
    return [address] if ":" in address else []


class Reach:
    def __init__(self) -> None:
        self.links = LinkWatch()

    def watch(self, running: Iterable[Wanted]) -> None:
        """Set the nodes to probe to those of the running endpoints. Call this every few seconds."""
        self.links.watch(address for wanted in running for address in (*_safekeepers(wanted), *_pageservers(wanted)))

    def problem(self, wanted: Wanted) -> Problem | None:
        """Return the problem of a running or starting endpoint whose storage is unreachable, or None."""
        members = _safekeepers(wanted)
        if (lost := self._unreachable(members)) and 2 * len(lost) >= len(members):
            return Problem(Cause.SAFEKEEPERS, f"the compute host cannot reach the safekeepers at {', '.join(lost)}")
        if lost := self._unreachable(_pageservers(wanted)):
            return Problem(Cause.PAGESERVER, f"the compute host cannot reach the pageserver at {lost[0]}")
        return None

    def _unreachable(self, addresses: list[str]) -> list[str]:
        return [address for address in addresses if self.links.silent_s(address) >= _SILENT_MAX_S]
