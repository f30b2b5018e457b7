"""Peer recovery: a member that lags catches up from another one while no compute streams to it.

What the last leader would do when it came back, another member does in its stead: it shows the leader's history and streams the
leader's log. Invariants:

1. Only the log of the leader of the donor's current term is taken (donor.term == donor.last_log_term), and only when this node
   has promised no higher term: every step is one that this leader could still take here.
2. Only between members under the same membership generation, and it goes through the acceptor's own checks: the logs part where
   both say, nothing committed is cut, and who streams last announced itself last.
3. Nothing is committed by it and nobody is voted for. A leader that comes meanwhile takes over, and this ends.
4. A donor that was of no use to a timeline is passed over for a while, for longer each time: the next best one gets its turn,
   and so do other timelines.
"""

import asyncio
import logging
import time
from dataclasses import dataclass, replace

from neon_services.consensus import term_history
from neon_services.consensus.acceptor import Acceptor, ProposerConnection
from neon_services.ground import backoff
from neon_services.ground.errors import NeonError
from neon_services.ground.lsn import INVALID_LSN, Lsn, format_lsn
from neon_services.ground.net import parse_host_port
from neon_services.ground.turns import Turns
from neon_services.protocols import pgclient
from neon_services.protocols.replication_stream import XLogData, parse_sender_message
from neon_services.protocols.safekeeper_messages import (
    NO_MEMBERSHIP,
    AppendRequest,
    ProposerElected,
    ProposerGreeting,
    ProposerMessage,
    TermHistory,
)
from neon_services.safekeeper.config import SafekeeperConfig
from neon_services.safekeeper.connections import Peer
from neon_services.safekeeper.peer_client import PeerStatus
from neon_services.safekeeper.timeline import Timeline
from neon_services.safekeeper.timelines import Timelines

log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 2.0
BUSY_INTERVAL_S = 0.2  # while there is more to do than is done at once
CONNECT_TIMEOUT_S = 10.0
SILENCE_TIMEOUT_S = 60.0  # without WAL; a donor may take half of it to bring back an evicted timeline
MAX_AT_ONCE = 8
LOOKS_AT_ONCE = 500
PASSED_OVER_S = 4.0, 300.0  # at first, and at most


def is_led(timeline: Timeline) -> bool:
    """Whether a proposer streams to this timeline."""
    return any(timeline.acceptor.is_streaming(receiver.proposer) for receiver in timeline.receivers.values())


def choose_peer(acceptor: Acceptor, peers: list[Peer]) -> Peer | None:
    """The best of the peers that have more of the newest leader's log, if this node may follow that leader."""
    mine = (acceptor.last_log_term, acceptor.flush_lsn)
    fit = [
        peer
        for peer in peers
        if peer.sk_id != acceptor.node_id
        and peer.pg_connstr
        and (peer.info.last_log_term, peer.flush_lsn) > mine
        and peer.term == peer.info.last_log_term >= acceptor.term
    ]
    return max(fit, key=lambda peer: (peer.info.last_log_term, peer.flush_lsn), default=None)


@dataclass(frozen=True, slots=True)
class RecoveryPlan:
    """Follow the leader of ``term``, whose log has this history, from ``start_lsn`` up to ``end_lsn``."""

    generation: int
    term: int
    history: TermHistory
    start_lsn: Lsn
    end_lsn: Lsn

    def opening(self, acceptor: Acceptor) -> tuple[ProposerMessage, ...]:
        """Return the messages with which the donor's leader would begin to stream to this node."""
        state = acceptor.state
        return (
            ProposerGreeting(acceptor.ttid, NO_MEMBERSHIP, state.pg_version, 0, state.wal_seg_size),
            ProposerElected(self.generation, self.term, self.start_lsn, self.history),
        )

    def append(self, begin: Lsn, data: bytes) -> AppendRequest:
        """Return the append request with which that leader would send this WAL. The request commits nothing."""
        end = Lsn(begin + len(data))
        return AppendRequest(self.generation, self.term, begin, end, INVALID_LSN, INVALID_LSN, data)


def plan(acceptor: Acceptor, donor: PeerStatus) -> RecoveryPlan | None:
    """Plan which WAL to fetch from a donor in this state, or return None if none may be fetched. Raises CorruptionError."""
    mine = (acceptor.last_log_term, acceptor.flush_lsn)
    if donor.mconf.generation != acceptor.state.mconf.generation or donor.rank[:2] <= mine:
        return None
    history = term_history.up_to(donor.term_history, donor.flush_lsn)
    if not history or not donor.term == donor.last_log_term == history[-1].term >= acceptor.term:
        return None
    own = term_history.up_to(acceptor.state.term_history, acceptor.flush_lsn)
    parting = term_history.divergence_lsn(history, own, acceptor.flush_lsn)
    start_lsn = history[0].lsn if parting is None else parting
    if start_lsn < acceptor.commit_lsn:
        return None
    return RecoveryPlan(acceptor.state.mconf.generation, donor.term, history, start_lsn, donor.flush_lsn)


class PeerRecovery:
    """Looks at all timelines every two seconds."""

    def __init__(self, config: SafekeeperConfig, timelines: Timelines) -> None:
        self._config = config
        self._timelines = timelines
        self._access = config.access.peers()
        self._running: dict[Timeline, asyncio.Task[None]] = {}
        self._turns = Turns()
        #: Until when a timeline does not ask a safekeeper, and for how long that is.
        self._passed_over: dict[tuple[Timeline, int], tuple[float, int]] = {}

    async def run(self) -> None:
        """Start recoveries for lagging timelines until cancelled."""
        try:
            while True:
                await self._look()
                await asyncio.sleep(CHECK_INTERVAL_S if len(self._running) < MAX_AT_ONCE else BUSY_INTERVAL_S)
        finally:
            for task in self._running.values():
                task.cancel()
            await asyncio.gather(*self._running.values(), return_exceptions=True)

    async def _look(self) -> None:
        now, never = time.monotonic(), (0.0, 0)
        self._passed_over = {
            key: (until, count) for key, (until, count) in self._passed_over.items() if now < until + PASSED_OVER_S[1]
        }
        for number, timeline in enumerate([one for one in self._timelines.all() if one.may_lag]):
            if len(self._running) >= MAX_AT_ONCE:
                return
            if number % LOOKS_AT_ONCE == LOOKS_AT_ONCE - 1:
                await asyncio.sleep(0)  # there may be thousands, and commits wait
            if timeline in self._running or timeline.cancelled or is_led(timeline):
                continue
            if self._refusal(timeline):
                continue
            mine = timeline.acceptor.last_log_term, timeline.acceptor.flush_lsn
            timeline.may_lag = any((peer.info.last_log_term, peer.flush_lsn) > mine for peer in timeline.peers.values())
            # whoever has nothing to do says only once where he is, which may be long ago when a timeline's turn comes
            peers = [peer for peer in timeline.peers.values() if self._passed_over.get((timeline, peer.sk_id), never)[0] <= now]
            peer = choose_peer(timeline.acceptor, peers)
            if peer is not None:
                task = asyncio.create_task(self._attempt(timeline, peer))
                self._running[timeline] = task
                task.add_done_callback(lambda _, timeline=timeline: self._running.pop(timeline, None))  # type: ignore[misc]

    def _refusal(self, timeline: Timeline) -> str | None:
        """Return why the timeline accepts no WAL, or None. A full disk takes no WAL from peers either."""
        return self._timelines.disk_refusal or timeline.wal_refusal

    async def _attempt(self, timeline: Timeline, peer: Peer) -> None:
        key = timeline, peer.sk_id
        attempts = self._passed_over.get(key, (0.0, 0))[1] + 1
        delay_s = backoff.delay_s(attempts, *PASSED_OVER_S)
        self._passed_over[key] = time.monotonic() + delay_s, attempts
        try:
            if await self._recover(timeline, peer):
                self._passed_over.pop(key, None)
        except (NeonError, OSError) as error:
            reason = str(error) or "no WAL was received"
            log.warning("timeline %s does not catch up from safekeeper %d: %s", timeline.ttid, peer.sk_id, reason)
        except Exception:
            log.exception("timeline %s does not catch up from safekeeper %d", timeline.ttid, peer.sk_id)

    def _http_url(self, peer: Peer) -> str:
        if not self._access.use_https:
            return peer.http_connstr
        if peer.https_connstr is None:
            raise NeonError(f"safekeeper {peer.sk_id} has no --listen-https, and --use-https-safekeeper-api is set here")
        return f"https://{peer.https_connstr}"

    async def _recover(self, timeline: Timeline, peer: Peer) -> bool:
        """Fetch WAL from a peer, and return whether the timeline has caught up."""
        async with self._access.session() as session:
            donor = await self._access.client(session, self._http_url(peer)).status(timeline.ttid)
        wanted = plan(timeline.acceptor, donor)
        if wanted is None:
            return False
        follower = _Follower(timeline, wanted, f"peer recovery from safekeeper {peer.sk_id}")
        async with timeline.residence():
            try:
                if wanted.start_lsn == wanted.end_lsn:
                    follower.begin()  # that leader wrote nothing: all that is lacking here is that it was elected
                else:
                    await self._stream(follower, wanted, peer)
            finally:
                follower.leave()
        # whoever has nothing to do does not say again how much of it is committed
        timeline.learn(replace(peer.info, last_log_term=donor.last_log_term, commit_lsn=donor.commit_lsn))
        log.info(
            "timeline %s caught up from safekeeper %d: %s to %s of term %d",
            timeline.ttid,
            peer.sk_id,
            format_lsn(wanted.start_lsn),
            format_lsn(timeline.acceptor.flush_lsn),
            wanted.term,
        )
        return True

    async def _stream(self, follower: "_Follower", wanted: RecoveryPlan, peer: Peer) -> None:
        """Take the WAL. Raises TimeoutError when none comes for long, whatever else the donor says."""
        timeline = follower.timeline
        host, port = parse_host_port(peer.pg_connstr, what="safekeeper_connstr of a peer")
        ids = f"-c tenant_id={timeline.ttid.tenant_id} timeline_id={timeline.ttid.timeline_id}"
        parameters = {"options": ids, "application_name": f"safekeeper_{self._config.node_id}"}
        client = await pgclient.connect(
            host,
            port,
            parameters=parameters,
            password=self._access.password(),
            timeout=CONNECT_TIMEOUT_S,
            tls=self._access.pg_tls,
        )
        command = f"START_REPLICATION PHYSICAL {format_lsn(wanted.start_lsn)} (term='{wanted.term}')"
        try:
            async with asyncio.timeout(SILENCE_TIMEOUT_S) as silence:
                await client.start_copy_both(command)
                while timeline.acceptor.flush_lsn < wanted.end_lsn or not follower.following:
                    payload = await client.next_copy_data()
                    if payload is None:
                        raise NeonError("the stream ended early")
                    message = parse_sender_message(payload)
                    if isinstance(message, XLogData):
                        if refusal := self._refusal(timeline):
                            raise NeonError(refusal)
                        await self._turns.take()  # each is a write to the disk, and commits of others wait behind it
                        follower.take(message)
                        silence.reschedule(asyncio.get_running_loop().time() + SILENCE_TIMEOUT_S)
        finally:
            client.abort()


class _Follower:
    """Plays the leader of the plan's term towards the acceptor of this node."""

    def __init__(self, timeline: Timeline, wanted: RecoveryPlan, name: str) -> None:
        self.timeline = timeline
        self._wanted = wanted
        self._connection = ProposerConnection(name)
        self.following = False

    def take(self, message: XLogData) -> None:
        """Append and flush WAL from the donor. Raises NeonError if a leader or a new configuration came first."""
        if not self.following:
            self.begin()  # the log is cut only when there is something to put there
        self._say(self._wanted.append(message.start_lsn, bytes(message.data)))
        self._check_following()
        self.timeline.run(self.timeline.acceptor.flush_batch(self._connection))
        self.timeline.store.write_out()

    def begin(self) -> None:
        """Follow the leader, unless another one streams."""
        if is_led(self.timeline):
            raise NeonError("a proposer streams now")
        for message in self._wanted.opening(self.timeline.acceptor):
            self._say(message)
        self._check_following()
        self.following = True

    def _check_following(self) -> None:
        acceptor = self.timeline.acceptor
        if not acceptor.is_streaming(self._connection):
            raise NeonError(f"term {acceptor.term} has been promised meanwhile")

    def _say(self, message: ProposerMessage) -> None:
        self.timeline.run(self.timeline.acceptor.handle(self._connection, message))

    def leave(self) -> None:
        """Flush what was written."""
        if not self.timeline.cancelled:
            self.timeline.run(self.timeline.acceptor.flush_on_disconnect(self._connection))
