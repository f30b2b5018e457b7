"""The walproposer's configuration file: one JSON object written by compute_ctl or by an operator."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any

import msgspec
import psycopg
import psycopg.conninfo
from msgspec import Meta

from neon_services.consensus.proposer import ProposerConfig
from neon_services.ground.errors import ConfigError
from neon_services.ground.ids import TenantId, TenantTimelineId, TimelineId
from neon_services.ground.lsn import WAL_SEGMENT_SIZE, Lsn, parse_lsn
from neon_services.ground.net import parse_host_port
from neon_services.ground.tls import ClientTls, SslMode
from neon_services.ground.validation import U32, U64, convert, read_json
from neon_services.protocols.safekeeper_messages import NO_MEMBERSHIP, MembershipConfiguration

MAX_SAFEKEEPERS = 31
PIPELINE_AFTER_MS = 200


class _Document(msgspec.Struct, forbid_unknown_fields=True):
    tenant_id: str
    timeline_id: str
    safekeepers: Annotated[list[str], Meta(min_length=1, max_length=MAX_SAFEKEEPERS)]
    pg_version: Annotated[int, Meta(ge=90_000, le=1_000_000)]
    generation: U32 = 0
    membership: Any = None
    system_id: U64 = U64(0)
    wal_seg_size: Annotated[int, Meta(ge=1 << 20, le=1 << 30)] = WAL_SEGMENT_SIZE
    bootstrap_lsn: str = ""
    reconnect_timeout_ms: Annotated[int, Meta(ge=10, le=600_000)] = 1000
    connect_timeout_ms: Annotated[int, Meta(ge=100, le=600_000)] = 10_000
    pipeline_after_ms: Annotated[int, Meta(ge=0, le=3_600_000)] = PIPELINE_AFTER_MS
    ring_mb: Annotated[int, Meta(ge=8, le=4096)] = 32
    safekeeper_conninfo_options: str = ""
    positions_file: str = ""
    term_file: str = ""
    token_file: str = ""


@dataclass(frozen=True, slots=True)
class WalProposerConfig:
    """The settings of the walproposer process. ``generation`` 0 is the legacy mode without membership generations."""

    ttid: TenantTimelineId
    safekeepers: tuple[tuple[str, int], ...]
    generation: int
    membership: MembershipConfiguration
    pg_version: int
    system_id: int
    wal_seg_size: int
    bootstrap_lsn: Lsn
    #: Pause between attempts, heartbeat interval and tick; and how long a safekeeper may be silent.
    reconnect_timeout_s: float
    connect_timeout_s: float
    ring_bytes: int
    #: Where the local Postgres looks how far pageservers are.
    positions_file: Path | None = None
    #: Remembers the term of the last election, so that we give way to whoever has led since (succession.py). None: we never do.
    term_file: Path | None = None
    #: What is shown to safekeepers; an empty file: nothing.
    token_file: Path | None = None
    #: How connections to safekeepers are protected: ``sslmode`` and ``sslrootcert`` of safekeeper_conninfo_options.
    tls: ClientTls = field(default_factory=ClientTls)
    #: Small appends to a safekeeper are pipelined when its slow round trips in a row add up to this (window.py); 0 = always.
    pipeline_after_s: float = PIPELINE_AFTER_MS / 1000

    def token(self) -> str | None:
        """Read the token from its file. It is read for each connection, because it can change. Raises ConfigError."""
        if self.token_file is None:
            return None
        try:
            return self.token_file.read_text(encoding="ascii") or None
        except OSError as error:
            raise ConfigError(f"the token in {self.token_file} cannot be read: {error.strerror}") from None

    def proposer(self) -> ProposerConfig:
        """Return the part of the configuration that the state machine needs."""
        return ProposerConfig(
            ttid=self.ttid,
            safekeepers=len(self.safekeepers),
            pg_version=self.pg_version,
            use_generations=self.generation > 0,
            mconf=self.membership,
            system_id=self.system_id,
            wal_seg_size=self.wal_seg_size,
            bootstrap_lsn=self.bootstrap_lsn,
        )


def parse_conninfo_options(text: str) -> ClientTls:
    """Parse the TLS options of Neon's setting neon.safekeeper_conninfo_options. Raises ConfigError for any other option."""
    what = "safekeeper_conninfo_options"
    try:
        options = psycopg.conninfo.conninfo_to_dict(text)
    except psycopg.Error as error:
        raise ConfigError(f"{what}: {str(error).strip()}") from None
    mode, ca_file = options.pop("sslmode", None), options.pop("sslrootcert", None)
    if options:
        raise ConfigError(f"{what}: {min(options)} is not supported; known are sslmode and sslrootcert")
    if ca_file == "system":  # as in libpq, which knows no weaker way to use the system's authorities
        mode, ca_file = mode or SslMode.VERIFY_FULL, None
        if mode != SslMode.VERIFY_FULL:
            raise ConfigError(f"{what}: sslrootcert=system needs sslmode=verify-full, not {mode}")
    tls = ClientTls.parse(str(mode or SslMode.PREFER), None if ca_file is None else Path(str(ca_file)), what=what)
    tls.context()  # now, and not when the first connection is made
    return tls


def parse_config(value: Any) -> WalProposerConfig:
    """Check the object. Raises ConfigError that names the key and its value."""
    given = convert(value, _Document, "walproposer config")
    try:
        ttid = TenantTimelineId(TenantId.parse(given.tenant_id), TimelineId.parse(given.timeline_id))
        bootstrap_lsn = parse_lsn(given.bootstrap_lsn or "0/0")
        membership = MembershipConfiguration.from_json(given.membership) if given.membership else NO_MEMBERSHIP
    except ValueError as error:
        raise ConfigError(f"walproposer config: {error}") from None
    safekeepers = tuple(parse_host_port(item, what="walproposer config: safekeepers") for item in given.safekeepers)
    if len(set(safekeepers)) != len(safekeepers):
        raise ConfigError(f"walproposer config: a safekeeper is listed twice: {', '.join(given.safekeepers)}")
    return WalProposerConfig(
        ttid=ttid,
        safekeepers=safekeepers,
        generation=given.generation,
        membership=membership,
        pg_version=given.pg_version,
        system_id=int(given.system_id),
        wal_seg_size=given.wal_seg_size,
        bootstrap_lsn=bootstrap_lsn,
        reconnect_timeout_s=given.reconnect_timeout_ms / 1000,
        connect_timeout_s=given.connect_timeout_ms / 1000,
        ring_bytes=given.ring_mb << 20,
        positions_file=Path(given.positions_file) if given.positions_file else None,
        term_file=Path(given.term_file) if given.term_file else None,
        token_file=Path(given.token_file) if given.token_file else None,
        tls=parse_conninfo_options(given.safekeeper_conninfo_options),
        pipeline_after_s=given.pipeline_after_ms / 1000,
    )


def read_config(path: Path) -> WalProposerConfig:
    """Read and check the file. Raises ConfigError."""
    return parse_config(read_json(path))
