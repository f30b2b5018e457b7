"""Decides whether this host may hold the floating address. The service that adds the address obeys the resulting lease.

Each proxy asks the others twice a second what they know. Silence is only evidence about a link, so a proxy takes the address
only while it reaches most control planes, one of which has a quorum of safekeepers, and while neither it nor any proxy that it
reaches hears a holder.

Invariant: the lease of a holder that is cut off ends before the others stop waiting for it.
"""

import asyncio
import logging
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import aiohttp
import msgspec

from neon_services.proxy.control_plane import ControlPlane, is_refusal

log = logging.getLogger(__name__)

ROUTE = "/floating_address"
LEASE_S = 5.5  #: longer than a stall of 4 s and the questions around it, because a move ends all sessions
_SILENCE_S = LEASE_S + 0.5
_TICK_S, _PERIOD_S, _TIMEOUT_S = 0.25, 0.5, 1.5
_FRESH_S = _PERIOD_S + _TIMEOUT_S
_SETTLE_S = 2.0  # after a fault, the peers' answers can return that much later than those of the control planes
_NOTICE_S = 1.5  # in which the peers learn of a new candidate, or of a new holder
_GRACE_S = 2.0  # proxies do not notice an outage of all control planes, or its end, at the same moment
_LAPSE_S = 2.0  # for the holder's host to add the address again, which systemd-networkd removes at each restart
_TURN_S = 2.0  # for each earlier candidate, whose host may fail to add the address


class Report(msgspec.Struct, frozen=True):
    """A proxy's answer to its peers."""

    name: str = ""
    holds: bool = False
    is_candidate: bool = False
    holder: str = ""  #: the first by name of the holders that this proxy hears itself


@dataclass(slots=True)
class _Peer:
    report: Report | None = None  # until its host reacts
    reacted_at: float = -math.inf  # when the last question was sent that its host has answered or refused
    silent_s: float = 0  # counted in ticks, so that a proxy which was itself stalled accuses no other


class Election:
    def __init__(self, name: str, peers: Sequence[str], control_plane: ControlPlane, is_here: Callable[[], bool]) -> None:
        """Set up the election. ``name`` orders the candidates, and ``is_here`` says whether this host has the address."""
        self._name, self._control_plane, self._is_here = name, control_plane, is_here
        self._peers = {url: _Peer() for url in peers}
        self._fit_s = self._waited_s = self._outranked_s = 0.0
        self._until, self._here_at = 0.0, -math.inf
        self.is_leaving = False  #: the host keeps the address while its sessions end, but does not take it anew

    def report(self) -> Report:
        return Report(self._name, self._holds(), self._is_candidate(), min(self.holders(), default=""))

    def holders(self) -> list[str]:
        """Return the hosts that hold the address, among this host and the peers that have recently reported to it."""
        heard = [peer.report for peer in self._peers.values() if peer.silent_s < _SILENCE_S]
        return [report.name for report in heard if report and report.holds] + [self._name] * self._holds()

    def is_vacant(self) -> bool:
        is_unknown = any(peer.report is None and peer.silent_s < _SILENCE_S for peer in self._peers.values())
        return not is_unknown and not self.holders() and not any(report.holder for report in self._fresh_reports())

    def hears_all(self) -> bool:
        return len(self._fresh_reports()) == len(self._peers)

    def is_in_touch(self) -> bool:
        """Return whether this host has just reached a majority of the control planes."""
        return time.monotonic() < self._control_plane.reached_most_at() + _FRESH_S

    async def run(self, session: aiohttp.ClientSession, grant: Callable[[float], None]) -> None:
        """Keep telling ``grant`` the monotonic time until which this host may hold the address, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            for url, peer in self._peers.items():
                tasks.create_task(self._follow(session, url, peer))
            while True:
                grant(self._tick())
                await asyncio.sleep(_TICK_S)

    def _tick(self) -> float:
        if self._is_here():
            self._here_at = time.monotonic()
        self._count_tick()
        self._until = self._lease_of_holder() if self._holds() else self._lease_of_candidate()
        return self._until

    def _holds(self) -> bool:
        is_lapse = not self.is_leaving and time.monotonic() < min(self._until, self._here_at + _LAPSE_S)
        return self._is_here() or is_lapse

    def _count_tick(self) -> None:
        for peer in self._peers.values():
            peer.silent_s += _TICK_S
        self._fit_s = self._fit_s + _TICK_S if self.is_in_touch() and not self._control_plane.why_not_ready() else 0
        self._waited_s = self._waited_s + _TICK_S if self._may_take() else 0
        is_outranked = self._holds() and any("" < report.holder < self._name for report in self._fresh_reports())
        self._outranked_s = self._outranked_s + _TICK_S if is_outranked else 0

    def _is_candidate(self) -> bool:
        return self._fit_s >= _SETTLE_S and not self.is_leaving

    def _may_take(self) -> bool:
        is_noticed = self._is_candidate() and self._fit_s >= _SETTLE_S + _NOTICE_S
        # A host that is cut off together with most control planes is still ready when the holder has been silent long enough.
        return is_noticed and self.is_vacant() and self._control_plane.hears_quorum()

    def _fresh_reports(self) -> list[Report]:
        return [peer.report for peer in self._peers.values() if peer.report and peer.silent_s <= _FRESH_S]

    def _lease_of_candidate(self) -> float:
        earlier = sum(report.is_candidate and report.name < self._name for report in self._fresh_reports())
        return time.monotonic() + _FRESH_S if self._waited_s > earlier * _TURN_S else 0

    def _lease_of_holder(self) -> float:
        if self._outranked_s > 2 * _PERIOD_S:  # a report of a former holder would be gone by now
            return 0
        until, is_ready = self._until, not self._control_plane.why_not_ready()
        if is_ready:
            until = max(until, self._control_plane.reached_most_at() + LEASE_S)
        if not any(report.is_candidate for report in self._fresh_reports()):  # it still serves the endpoints that run
            return max(until, self._reached_most_proxies_at() + LEASE_S)
        return until if is_ready else min(until, time.monotonic() + _GRACE_S)

    def _reached_most_proxies_at(self) -> float:
        times = sorted([time.monotonic(), *(peer.reacted_at for peer in self._peers.values())], reverse=True)
        return times[len(times) // 2]

    async def _follow(self, session: aiohttp.ClientSession, url: str, peer: _Peer) -> None:
        timeout = aiohttp.ClientTimeout(total=_TIMEOUT_S)
        while True:
            asked_at = time.monotonic()
            try:
                async with session.get(url + ROUTE, timeout=timeout, allow_redirects=False) as answer:
                    content = await answer.read()
                # A proxy that is still without a floating address has no such route.
                report = Report() if answer.status == 404 else msgspec.json.decode(content, type=Report)
                peer.report, peer.reacted_at, peer.silent_s = report, asked_at, 0
            except (aiohttp.ClientError, OSError, ValueError) as error:
                log.debug("proxy %s does not say who holds the floating address: %s", url, error)
                if is_refusal(error):
                    peer.report, peer.reacted_at, peer.silent_s = Report(), asked_at, 0
            await asyncio.sleep(_PERIOD_S)
