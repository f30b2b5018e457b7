"""Which endpoint a client means, from what it says before it is logged in. Pure functions.

Names come from the host that TLS or HTTP name, from words in the start-up parameter ``options``, or, for clients that can do
neither, from the front of the password. Words that are for us or for the control plane must not reach Postgres: it would end
the connection over them.
"""

import re
import struct
from dataclasses import dataclass, replace

from neon_services.ground.errors import ProtocolViolation
from neon_services.proxy import refusals

POOLER_SUFFIX = "-pooler"
#: A name for a branch: which of its endpoints, or which moment, is said by words that only we may see.
BRANCH_PREFIX = "br-"
_ENDPOINT = re.compile(r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?")
_WORD = re.compile(rb"(?:\\.?|[^\s\\])+", re.DOTALL)
_OURS = re.compile(rb"(endpoint|project)=(.*)", re.DOTALL)
_BRANCH, _POOLER = b"branch=", b"pooler=on"
_FOR_CONTROL_PLANE = re.compile(rb"neon_[a-z_]+:.*", re.DOTALL)
_PASSWORD = re.compile(r"(?:endpoint|project)=([^;$]+)[;$](.*)", re.DOTALL)
#: Only the proxy may send those with its prefix. Drivers that do not know libpq's channel_binding send that as a setting.
_NOT_FOR_POSTGRES = re.compile(rb"neon_proxy\..*|channel_binding", re.DOTALL | re.IGNORECASE)
_PROTOCOL_3_0 = struct.pack("!hh", 3, 0)
_RESERVED_NAMES, _NAME_BYTES_MAX = (b"", b"*", b"pgbouncer"), 63  # Postgres truncates a longer one
#: What PgBouncer sets again for each transaction of a client.
_POOLED_PARAMETERS = {
    b"user",
    b"database",
    b"application_name",
    b"client_encoding",
    b"datestyle",
    b"intervalstyle",
    b"timezone",
}
_POOLED_PARAMETERS |= {b"standard_conforming_strings", b"extra_float_digits"}


@dataclass(frozen=True, slots=True)
class Target:
    """The endpoint that a client wants to reach. ``options`` are its words for the control plane, separated by spaces."""

    endpoint: str
    options: str = ""
    pooled: bool = False  #: the client asks for the pooler, which the endpoint may not have


def endpoint_id(text: str) -> str | None:
    """Return the text as an endpoint's id, without the suffix that asks for a pooler."""
    text = text.lower().removesuffix(POOLER_SUFFIX)
    return text if _ENDPOINT.fullmatch(text) else None


def endpoint_of_host(host: str | None, zone: str) -> str | None:
    """Return the endpoint that a host below our zone stands for, or None for any other host."""
    label, dot, rest = (host or "").lower().rstrip(".").partition(".")
    return endpoint_id(label) if dot and rest == zone else None


def asks_for_pooler(name: str | None) -> bool:
    """Return whether a host name, or an endpoint's name in ``options``, has the pooler's suffix."""
    return (name or "").lower().partition(".")[0].endswith(POOLER_SUFFIX)


@dataclass(frozen=True, slots=True)
class Options:
    """The words of the parameter ``options``, by whom they are for."""

    endpoint: str | None  #: whom the client wants
    for_control_plane: str
    for_postgres: bytes
    branch: str | None = None  #: the name of a branch of the proxy's default project
    wants_pooler: bool = False


def read_options(options: bytes) -> Options:
    """Take our words out. What Postgres gets is the same bytes when there are none."""
    words = _WORD.findall(options)
    endpoint, branch, for_control_plane, rest = None, None, [], []
    for word in words:
        if named := _OURS.fullmatch(word):
            endpoint = named[2].decode("utf-8", "replace")
        elif word.startswith(_BRANCH):
            branch = re.sub(rb"(?s)\\(.)", rb"\1", word.removeprefix(_BRANCH)).decode("utf-8", "replace")
        elif _FOR_CONTROL_PLANE.fullmatch(word):
            for_control_plane.append(word.decode("utf-8", "replace"))
        elif word != _POOLER:
            rest.append(word)
    for_postgres = options if len(rest) == len(words) else b" ".join(rest)
    return Options(endpoint, " ".join(for_control_plane), for_postgres, branch, _POOLER in words)


@dataclass(frozen=True, slots=True)
class Startup:
    """A start-up packet as it goes to Postgres, and what was said in it to us."""

    packet: bytes  #: the packet, with its length in front
    parameters: dict[bytes, bytes]
    options: Options

    @property
    def role(self) -> str:
        """Return the name of the role that the client logs in as."""
        return self.parameters.get(b"user", b"").decode("utf-8", "replace")

    def packet_with(self, name: bytes, value: bytes) -> bytes:
        return _packet(self.packet[4:8], self.parameters | {name: value})

    @property
    def plain(self) -> "Startup":
        """Return this startup as protocol 3.0 without extensions, for a client with which Postgres can no longer negotiate."""
        parameters = {name: value for name, value in self.parameters.items() if not name.startswith(b"_pq_.")}
        return Startup(_packet(_PROTOCOL_3_0, parameters), parameters, self.options)


def _packet(version: bytes, parameters: dict[bytes, bytes]) -> bytes:
    body = b"".join(name + b"\0" + value + b"\0" for name, value in parameters.items()) + b"\0"
    return struct.pack("!i", len(body) + 8) + version + body


def read_startup(packet: bytes) -> Startup:
    """Take our words out of a StartupMessage; everything else stays as it is. Raises ProtocolViolation."""
    if len(packet) < 9 or packet[-1]:
        raise ProtocolViolation("the startup packet has no terminator")
    fields = packet[8:-1].split(b"\0")
    if fields.pop() or len(fields) % 2:
        raise ProtocolViolation("the startup packet has a name without a value")
    parameters = dict(zip(fields[::2], fields[1::2], strict=True))
    given = parameters.get(b"options", b"")
    options = read_options(given)
    kept = {name: value for name, value in parameters.items() if not _NOT_FOR_POSTGRES.fullmatch(name)}
    # This is for drivers that cannot send options. The database's name would not do, because clients reconnect to others.
    role, mark, branch = parameters.get(b"user", b"").partition(b"." + _BRANCH)
    if mark and options.branch is None:
        kept[b"user"], options = role, replace(options, branch=branch.decode("utf-8", "replace"))
    if options.for_postgres != given:
        kept[b"options"] = options.for_postgres
        if not options.for_postgres:
            del kept[b"options"]
    return Startup(packet if kept == parameters else _packet(packet[4:8], kept), kept, options)


def target_of(host_endpoint: str | None, options: Options) -> Target | None:
    """Return the target that the host name and options select, or None if neither names one. Raises Refusal."""
    if options.branch is not None and (options.endpoint or host_endpoint):
        raise refusals.branch_and_endpoint()
    if options.endpoint is None:
        return None if host_endpoint is None else Target(host_endpoint, options.for_control_plane)
    named = endpoint_id(options.endpoint)
    if named is None:
        raise refusals.no_endpoint()
    if host_endpoint not in (None, named):
        raise refusals.inconsistent_names(str(host_endpoint), named)
    return Target(named, options.for_control_plane)


def pooled_if_possible(target: Target, host: str | None, startup: Startup) -> Target:
    """Return the target through its pooler, if the client asks for that and PgBouncer can give it such a session."""
    unknown = {name.lower() for name in startup.parameters} - _POOLED_PARAMETERS
    # PgBouncer drops this one, and all values above 0 mean the same
    digits = {value for name, value in startup.parameters.items() if name.lower() == b"extra_float_digits"} - {b"1", b"2", b"3"}
    names = [startup.parameters.get(b"user", b""), startup.parameters.get(b"database") or startup.parameters.get(b"user", b"")]
    is_odd = any(name in _RESERVED_NAMES or len(name) > _NAME_BYTES_MAX for name in names)
    fits = not (unknown or digits or is_odd or target.options) and startup.packet[4:8] == _PROTOCOL_3_0
    is_wanted = asks_for_pooler(host) or asks_for_pooler(startup.options.endpoint) or startup.options.wants_pooler
    return replace(target, pooled=fits and is_wanted)


def split_password(text: str) -> tuple[str, str]:
    """Split ``endpoint=ID;PASSWORD`` into endpoint and password. Raises Refusal."""
    found = _PASSWORD.fullmatch(text)
    named = None if found is None else endpoint_id(found[1])
    if found is None or named is None:
        raise refusals.no_endpoint()
    return named, found[2]
