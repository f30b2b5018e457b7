"""How a witness watches its links to other nodes, and what it tells control planes about them (``POST /v1/links``).

Safekeepers and compute agents are witnesses. A witness probes each address that it was asked about once a second, however many
control planes ask. It counts silence in probes, not by the clock, so a witness that was itself stalled accuses no node.

An address is ``HOST:PORT`` for the Postgres protocol, ``http://HOST:PORT``, or ``tcp://HOST:PORT`` for a proxy. The service has
to answer the first two. For the last one any reaction of its machine counts, so a firewall may keep that port closed.
"""

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Annotated

from msgspec import Meta, Struct

from neon_services.ground.errors import ConfigError
from neon_services.ground.net import parse_host_port
from neon_services.ground.supervision import supervise
from neon_services.ground.validation import about
from neon_services.protocols import pgwire

PERIOD_S = 1.0
BROKEN_S = 2.0  #: a link that is silent for this long is broken
SETTLE_S = 3.0  #: after this long, every witness has noticed that a fault has ended
MACHINE = "tcp://"
_TIMEOUT_S = 2.5
_KEPT_S = 30.0  # an address is watched for this long after the last question, which covers the restart of a control plane
_MACHINE_KEPT_S = 3.0  # control planes name only the proxies that can serve, and the others must not attract work
_ENTRY_KEPT_S = 10.0
_GREETINGS = {"": pgwire.GSSENC_REQUEST_PACKET, "http": b"HEAD / HTTP/1.0\r\n\r\n", "tcp": b""}  # services refuse these quietly


class Question(Struct):
    addresses: Annotated[list[Annotated[str, Meta(max_length=300)]], Meta(max_length=5000)]
    entry: Annotated[int, Meta(ge=0, description="The last entry of the control log that the caller has read.")] = 0


class Link(Struct, frozen=True, omit_defaults=True):
    silent_s: Annotated[float, Meta(ge=0, description="For how long the service has not answered.")] = 0
    refuses: Annotated[bool, about("Its machine has refused the last connection.")] = False
    is_new: Annotated[bool, about("The link was broken a moment ago.")] = False
    never_answered: Annotated[bool, about("Since the witness began to watch it.")] = False


class Answer(Struct):
    links: Annotated[dict[str, Link], about("By address, also those that other callers have asked about.")]
    entry: Annotated[int, about("The highest entry that a caller has named in the last seconds.")] = 0


async def knock(host: str, port: int, greeting: bytes, timeout_s: float) -> bool | None:
    """Probe a port.

    Return True if the peer accepts and answers the greeting, if any; False if it refuses; None if it is silent.
    """
    try:
        async with asyncio.timeout(timeout_s):
            reader, writer = await asyncio.open_connection(host, port)
            try:
                writer.write(greeting)
                return not greeting or bool(await reader.read(1))
            finally:
                writer.close()
    except OSError as error:
        return False if isinstance(error, ConnectionError) else None


async def probe(address: str) -> bool | None:
    """Probe an address of a question with ``knock``. A malformed address counts as silent."""
    scheme, _, netloc = address.rpartition("://")
    try:
        outcome = await knock(*parse_host_port(netloc, what="address"), _GREETINGS.get(scheme, b""), _TIMEOUT_S)
    except (ConfigError, UnicodeError):
        return None
    return outcome if outcome is None else outcome or scheme == "tcp"


@dataclass(slots=True)
class _Watched:
    kept_s: float = 0
    unanswered: int = 0  # probes that were sent since the last answer
    up_s: float = SETTLE_S
    refuses: bool = False
    never_answered: bool = True

    @property
    def silent_s(self) -> float:
        """Return how long the address has been silent.

        The newest probe does not count, because it may have been sent just now.
        """
        return max(self.unanswered - 1, 0) * PERIOD_S


class LinkWatch:
    """Watches the links to other nodes. It runs a task only while it has an address to watch."""

    def __init__(self) -> None:
        self._watched: dict[str, _Watched] = {}
        self._entry, self._entry_kept_s = 0, 0.0
        self._task: asyncio.Task[None] | None = None

    def watch(self, addresses: Iterable[str]) -> None:
        """Watch these addresses for a while. The caller repeats this call for as long as they matter."""
        for address in addresses:
            self._watched.setdefault(address, _Watched()).kept_s = _MACHINE_KEPT_S if address.startswith(MACHINE) else _KEPT_S
        if self._watched and (self._task is None or self._task.done()):
            self._task = supervise("watching of links", self._run)

    def silent_s(self, address: str) -> float:
        return self._watched[address].silent_s if address in self._watched else 0

    def answer(self, question: Question) -> Answer:
        """Watch the question's addresses, and return the known state of the links without waiting for a probe."""
        self.watch(question.addresses)
        if question.entry >= self._entry or self._entry_kept_s <= 0:
            self._entry, self._entry_kept_s = question.entry, _ENTRY_KEPT_S
        links = {
            address: Link(one.silent_s, one.refuses, one.up_s < SETTLE_S, one.never_answered)
            for address, one in self._watched.items()
            if not one.never_answered or one.silent_s >= BROKEN_S  # else nothing is known yet
        }
        return Answer(links, self._entry)

    async def _run(self) -> None:
        while self._watched:
            async with asyncio.TaskGroup() as probes:
                while self._watched:
                    for address, watched in self._watched.items():
                        watched.unanswered += 1
                        watched.up_s = 0 if watched.silent_s >= BROKEN_S else watched.up_s + PERIOD_S
                        watched.kept_s -= PERIOD_S
                        probes.create_task(_probe(address, watched))
                    await asyncio.sleep(PERIOD_S)
                    self._entry_kept_s -= PERIOD_S
                    self._watched = {address: watched for address, watched in self._watched.items() if watched.kept_s > 0}
        self._entry_kept_s = 0


async def _probe(address: str, watched: _Watched) -> None:
    outcome = await probe(address)
    if outcome:
        watched.unanswered, watched.never_answered = 0, False
    watched.refuses = outcome is False
