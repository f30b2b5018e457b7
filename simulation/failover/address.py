"""The floating address and its judge. Clients reach a proxy only while it is the only holder.

The model has no ARP probe, so the election alone must keep a second holder away.
"""

import itertools
import time
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import msgspec

from neon_services.proxy.election import Election
from simulation.failover.judge import Record
from simulation.failover.network import Request
from simulation.failover.services import PROXY_PORT, Proxy

if TYPE_CHECKING:
    from simulation.failover.world import World

_OVERLAP_MAX_S = 3.0


class Address:
    def __init__(self, world: "World") -> None:
        self._world = world
        self._history: list[tuple[float, frozenset[str]]] = [(0, frozenset())]  # since when which hosts have had it
        self._leases: dict[str, float] = {}

    @property
    def holders(self) -> frozenset[str]:
        return self._history[-1][1]

    async def elect(self, proxy: Proxy) -> None:
        host, world = proxy.host, self._world
        peers = [f"http://{name}:{PROXY_PORT}" for name in world.scenario.hosts if name != host.name]
        election = Election(host.name, peers, proxy.upstream, lambda: host.name in self.holders)

        async def report(_: Request) -> bytes:
            return msgspec.json.encode(election.report())

        def grant(until: float) -> None:
            self._leases[host.name] = until
            self._obey_leases()

        host.ports[PROXY_PORT], proxy.upstream.floating_news = report, dict
        await election.run(cast(Any, world.network), grant)

    def _obey_leases(self) -> None:
        """Add or remove the address on each host according to its lease, as the real service or the kernel of a frozen host
        does.
        """
        for host, until in self._leases.items():
            if (holds := time.monotonic() < until) != (host in self.holders):
                self._world.trace("%s %s the address", host, "takes" if holds else "gives up")
                self._history.append((self._world.clock.now, self.holders ^ {host}))

    def wait_for_holder(self) -> None:
        self._world.until(10, lambda: len(self.holders) == 1, "one host has the address")

    def _periods(self, begin: float, end: float) -> list[tuple[float, float, frozenset[str]]]:
        changes = itertools.pairwise([*self._history, (end, self.holders)])
        return [(max(since, begin), until, hosts) for (since, hosts), (until, _) in changes if until > begin]

    def check(self, begin: float) -> int:
        """Check the address's holders at the end of a phase, and return how often the address has moved."""
        world, end = self._world, self._world.clock.now
        periods, is_late = self._periods(begin, end), partial(world.judge.is_late, begin=begin, end=end)
        for since, until, hosts in periods:
            if len(hosts) > 1 and until > since + _OVERLAP_MAX_S:
                world.fail("the address has one holder", "%s have it for %.1f s", sorted(hosts), until - since)
        first = periods[0][2]
        if len(periods) > 1 and any(map(world.judge.is_untouched, first)):
            world.fail("another host's fault moves no address", "it has left %s", sorted(first))
        moves = sum(len(later[2]) > len(earlier[2]) for earlier, later in itertools.pairwise(periods))
        if moves > 2 and world.scenario.kind != "flapping":
            world.fail("the address does not keep moving", "it has moved %d times", moves)
        clients = [record for record in world.judge.records if record.proxy]
        if {record.proxy for record in clients} - {record.proxy for record in clients if is_late(record)}:
            for project_id in sorted({record.project_id for record in clients}):
                if is_late(self._through_address([one for one in clients if one.project_id == project_id], periods)):
                    world.fail("the address is on a proxy that serves", "its client of %s is not served", project_id)
        return moves

    def _through_address(self, clients: list[Record], periods: list[tuple[float, float, frozenset[str]]]) -> Record:
        commits = [
            at
            for since, until, hosts in periods
            for record in clients
            if hosts == {record.proxy}
            for at in record.commits
            if since <= at < until
        ]
        return Record(clients[0].project_id, "the address", commits)
