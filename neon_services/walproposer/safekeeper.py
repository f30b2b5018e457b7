"""The proposer's connection to one safekeeper, which it opens again whenever it ends.

Invariant: what is written to the connection is, in order and without a gap, what the state machine's ``sent_lsn`` says.
"""

import asyncio
import logging
import struct
from collections.abc import Callable
from typing import Protocol

from neon_services.consensus.proposer import Deposed, Member, MemberPhase, Proposer
from neon_services.ground import backoff
from neon_services.ground.errors import ConfigError, NeonError
from neon_services.ground.lsn import Lsn
from neon_services.lanes.event_loop import Lane
from neon_services.protocols import pgclient, pgwire
from neon_services.protocols.safekeeper_messages import (
    MAX_APPEND_BYTES,
    AppendResponse,
    ProposerMessage,
    parse_acceptor_message,
    parse_append_response,
)
from neon_services.walproposer.config import PIPELINE_AFTER_MS, WalProposerConfig
from neon_services.walproposer.ring import WalRing
from neon_services.walproposer.window import AppendWindow

log = logging.getLogger(__name__)

BURST_BYTES = 1024 * 1024
_COPY_DATA = struct.Struct("!ci")
_APPEND_OVERHEAD = 4 + 45
FIRST_PAUSE_S = 0.05


def append_message(header: bytes, views: tuple[memoryview, ...], count: int) -> bytes:
    """An append of so many bytes in its CopyData message; copied, for the transport may keep it, and the ring wraps around."""
    return b"".join((_COPY_DATA.pack(b"d", _APPEND_OVERHEAD + count), header, *views))


class Owner(Protocol):
    """The interface that a link needs of the proposer process."""

    config: WalProposerConfig
    core: Proposer
    ring: WalRing | None
    links: list["SafekeeperLink"]

    def acknowledged(self, link: "SafekeeperLink", moved: bool) -> None:
        """Handle a processed AppendResponse. ``moved`` says whether it advanced commit_lsn."""

    def member_changed(self, link: "SafekeeperLink") -> None:
        """Handle a change of the member's phase or of the proposer's."""

    def pump(self, slot: int) -> None:
        """Send what is due to this member."""

    def fail(self, error: BaseException) -> None:
        """End the process with a fatal error."""


class _Client(pgclient.PgClient):
    """A client that says when it can be written to again."""

    def __init__(self) -> None:
        super().__init__()
        self.full = False
        self.on_room: Callable[[], None] | None = None
        #: Something was received since the owner last looked.
        self.heard = True

    def pause_writing(self) -> None:
        super().pause_writing()
        self.full = True

    def resume_writing(self) -> None:
        super().resume_writing()
        self.full = False
        if self.on_room is not None:
            self.on_room()

    def on_batch_end(self) -> None:
        self.heard = True


class SafekeeperLink:
    """The connection to one safekeeper of the list."""

    def __init__(self, owner: Owner, slot: int, pipeline_after_s: float = PIPELINE_AFTER_MS / 1000) -> None:
        self.owner = owner
        self.slot = slot
        self.host, self.port = owner.config.safekeepers[slot]
        self.member: Member = owner.core.members[slot]
        #: Takes acknowledgements in C while the event loop waits; None where it runs no lanes.
        self.lane: Lane | None = None
        #: An append is on its way and nothing was answered since: small ones wait, to become one, unless the window has room.
        self.awaiting = False
        self.window = AppendWindow(pipeline_after_s)
        #: A donor feeds this member; the ring must not.
        self.feeding = False
        self.last_sent_s = 0.0
        self._client: _Client | None = None
        self._last_heard_s = 0.0
        self._wake = asyncio.Event()
        self._error: NeonError | None = None
        self._loop = asyncio.get_running_loop()

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"

    # -- life

    async def run(self) -> None:
        """Connect, serve, reconnect, until cancelled."""
        config = self.owner.config
        failures, complaint = 1, ""
        while True:
            begun_s = self._loop.time()
            try:
                await self._session()
            except (Deposed, ConfigError) as error:
                self.owner.fail(error)
                return
            except (OSError, TimeoutError, NeonError) as error:
                text = str(error) or type(error).__name__
                if text != complaint:
                    log.warning("safekeeper %s: %s", self, text)
                complaint = text
            if self.member.phase is not MemberPhase.OFFLINE:
                self._down()
                if self._loop.time() - begun_s > config.reconnect_timeout_s:  # one that refuses all WAL lets us connect, too
                    failures, complaint = 1, ""
            try:
                async with asyncio.timeout(backoff.delay_s(failures, FIRST_PAUSE_S, config.reconnect_timeout_s)):
                    await self._wake.wait()
            except TimeoutError:
                failures += 1
            self._wake.clear()

    def _down(self) -> None:
        self.owner.core.disconnected(self.slot)
        self.awaiting = False
        self.window.disconnected()
        self.owner.member_changed(self)

    async def _session(self) -> None:
        """Connect to the safekeeper and run the connection to its end. Raise the error that ended it."""
        config = self.owner.config
        ttid = config.ttid
        parameters = {
            "user": "no_user",
            "database": "replication",
            "application_name": "walproposer",
            "options": f"-c timeline_id={ttid.timeline_id} tenant_id={ttid.tenant_id}",
        }
        client = await pgclient.connect(
            self.host,
            self.port,
            parameters=parameters,
            password=config.token(),
            timeout=config.connect_timeout_s,
            factory=_Client,
            tls=config.tls,
        )
        assert isinstance(client, _Client)
        try:
            creation = "false" if config.generation else "true"
            async with asyncio.timeout(config.connect_timeout_s):
                await client.start_copy_both(f"START_WAL_PUSH (proto_version '3', allow_timeline_creation '{creation}')")
            self._client, self._error = client, None
            client.copy_sink = self._on_message
            client.on_room = self._on_room
            if self.lane is not None:
                self.lane.attach(client)
            self.send([message for _, message in self.owner.core.connected(self.slot)])
            self.owner.member_changed(self)
            # CopyData goes to copy_sink; what is queued is the end of the stream
            end = await client.next_copy_data()
            if self._error is not None:
                raise self._error
            raise ConnectionResetError("the safekeeper closed the connection" if end is None else "unexpected CopyData")
        finally:
            self._client = None
            if self.lane is not None:
                self.lane.detach()
            client.abort()

    def reconnect(self, reason: str) -> None:
        """End the present connection and make a new one at once."""
        self._wake.set()
        if self._client is not None:
            self._error = NeonError(reason)
            self._client.abort()

    def check_silence(self, now_s: float) -> None:
        """Reset a connection on which nothing was received for too long."""
        client = self._client
        if client is None or client.heard:
            self._last_heard_s = now_s
            if client is not None:
                client.heard = False
        elif now_s - self._last_heard_s > self.owner.config.connect_timeout_s:
            self.reconnect(f"silent for {self.owner.config.connect_timeout_s:.0f} s")

    # -- receiving

    def heard(self) -> None:
        """Something was received."""
        if self._client is not None:
            self._client.heard = True

    def _acknowledged(self, response: AppendResponse) -> None:
        moved = self.owner.core.append_response(self.slot, response)
        self.awaiting = False
        self.window.answered(self.member, response.flush_lsn, self._loop.time())
        self.owner.acknowledged(self, moved)

    def _break(self, error: NeonError) -> None:
        self._error = error
        if self._client is not None:
            self._client.abort()

    def _on_message(self, body: memoryview) -> None:
        core = self.owner.core
        try:
            if self.member.phase is MemberPhase.ACTIVE and body[0] == 97:
                self._acknowledged(parse_append_response(body))
                return
            outgoing = core.received(self.slot, parse_acceptor_message(body))
            for slot, message in outgoing:
                self.owner.links[slot].send([message])
            self.owner.member_changed(self)
        except (Deposed, ConfigError) as error:
            self.owner.fail(error)
        except NeonError as error:
            self._break(error)

    # -- sending

    @property
    def session(self) -> pgclient.PgClient | None:
        """The present connection."""
        return self._client

    @property
    def writable(self) -> bool:
        """Whether WAL may be written now."""
        return self._client is not None and not self._client.full and self.member.phase is MemberPhase.ACTIVE

    def send(self, messages: list[ProposerMessage]) -> None:
        """Send messages without WAL."""
        if self._client is not None:
            self._client.write(b"".join(pgwire.copy_data(message.pack()) for message in messages))
            self.last_sent_s = self._loop.time()

    def heartbeat(self) -> None:
        """Tell commit_lsn and ask for an answer."""
        if self._client is not None and self.member.phase is MemberPhase.ACTIVE:
            self.send([self.owner.core.heartbeat(self.slot)])
            self._mark_sent()

    def send_wal(self, ring: WalRing) -> bool:
        """Send WAL from the ring, at most BURST_BYTES. True when more is left."""
        client = self._client
        assert client is not None
        member, core = self.member, self.owner.core
        end = min(ring.end, member.sent_lsn + BURST_BYTES)
        self.window.sending(member.sent_lsn, self._loop.time())
        pieces: list[bytes] = []
        while (begin := member.sent_lsn) < end:
            until = Lsn(min(end, begin + MAX_APPEND_BYTES))
            pieces.append(append_message(core.append_header(self.slot, until), ring.views(begin, until), until - begin))
        client.write(b"".join(pieces))
        self._mark_sent()
        return member.sent_lsn < ring.end

    def send_append(self, data: memoryview) -> None:
        """Send WAL that follows what was sent before, at most MAX_APPEND_BYTES."""
        assert self._client is not None
        self.window.sending(self.member.sent_lsn, self._loop.time())
        head = self.owner.core.append_header(self.slot, Lsn(self.member.sent_lsn + len(data)))
        self._client.write(append_message(head, (data,), len(data)))
        self._mark_sent()

    def _mark_sent(self) -> None:
        self.last_sent_s = self._loop.time()
        self.awaiting = True

    def _on_room(self) -> None:
        if not self.feeding:
            self.owner.pump(self.slot)
