"""The configuration file and its specification: what the compute is to become.

Unknown fields are ignored, as everywhere in Neon. A required field that is missing or wrong is one ConfigError that names it.
"""

import contextlib
import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from psycopg import ProgrammingError
from psycopg.conninfo import conninfo_to_dict

from neon_services.compute import spec_schema as schema
from neon_services.compute.spec_schema import Database, DeltaOperation, Option
from neon_services.ground.errors import ConfigError
from neon_services.ground.ids import TenantId, TenantTimelineId, TimelineId
from neon_services.ground.lsn import Lsn, branch_lsn, parse_lsn
from neon_services.ground.net import parse_host_port
from neon_services.ground.validation import convert, read_json
from neon_services.protocols.branch_copy import CopyOrder
from neon_services.protocols.catalogs import Change
from neon_services.protocols.major_upgrade import Target
from neon_services.protocols.row_history import Order

PAGESERVER_PORT = 6400


@dataclass(frozen=True, slots=True)
class Role:
    """A role that must exist. ``verifier`` is what pg_authid stores, None to leave the password alone."""

    name: str
    verifier: str | None
    options: tuple[Option, ...]


@dataclass(frozen=True, slots=True)
class PageserverAddress:
    """The address of the page service, with the connection string that names it."""

    connstring: str
    host: str
    port: int


@dataclass(frozen=True, slots=True)
class ComputeSpec:
    """A checked specification."""

    ttid: TenantTimelineId
    pageserver: PageserverAddress
    safekeepers: tuple[str, ...]
    safekeepers_generation: int
    project_id: str | None
    branch_id: str | None
    endpoint_id: str | None
    storage_auth_token: str | None
    postgresql_conf: str
    settings: tuple[Option, ...]
    roles: tuple[Role, ...]
    databases: tuple[Database, ...]
    skip_pg_catalog_updates: bool
    delta_operations: tuple[DeltaOperation, ...] = ()
    catalog_changes: tuple[Change, ...] = ()  #: not in Neon; applied also with ``skip_pg_catalog_updates``
    is_replica: bool = False
    is_standby: bool = False  #: not in Neon; a replica that serves no client, and waits to hand its cache to a primary
    static_lsn: Lsn | None = None  #: the compute shows the timeline as of this LSN
    verifiers: dict[str, str] | None = None  #: not in Neon; with ``static_lsn``, these verifiers replace the stored ones
    upgrade: Target | None = None  #: not in Neon; the target for ``--upgrade-pgbin``
    copy: CopyOrder | None = None  #: not in Neon; the compute serves no client, but fills the timeline
    follow: bool = False  #: not in Neon; the compute runs no Postgres, but takes the orders of protocols/follow.py
    keep_sessions: bool = False  #: not in Neon; a planned stop drains the sessions first
    copy_key: str = ""  #: not in Neon; the key that encrypts the options of disconnected foreign servers
    memory_limit_mb: int = 0  #: not in Neon; near this limit, the library cancels the largest query
    history: Order | None = None  #: not in Neon; the compute serves no client, but carries out this order
    memory_mb: int = 0  #: not in Neon; the memory of the endpoint's size, where nothing limits it

    @property
    def is_read_only(self) -> bool:
        """Return whether the compute is a hot standby."""
        return self.is_replica or self.static_lsn is not None

    def setting(self, name: str) -> str | None:
        """Return the value of a setting of the specification; the last one counts."""
        return next((option.value for option in reversed(self.settings) if option.name == name), None)


@dataclass(frozen=True, slots=True)
class ComputeConfig:
    """The configuration file: the specification and the keys of those who may give orders."""

    spec: ComputeSpec
    jwks: tuple[dict[str, Any], ...]


def read_config(path: Path) -> ComputeConfig:
    """Read and check the file. Raises ConfigError."""
    return parse_config(read_json(path))


def parse_config(value: Any) -> ComputeConfig:
    """Check a configuration object. Raises ConfigError that names the field."""
    config = convert(value, schema.Config)
    # A null among the verifiers must be an error: an absent one removes that role's password.
    changes = convert(value["spec"].get("catalog_changes") or (), tuple[Change, ...], "spec.catalog_changes", keep_nulls=True)
    return ComputeConfig(_interpret(config.spec, changes), config.compute_ctl_config.jwks.keys)


def parse_spec(spec: dict[str, Any]) -> ComputeSpec:
    """Check a specification object. Raises ConfigError that names the field."""
    return parse_config({"spec": spec}).spec


def _interpret(given: schema.Spec, changes: tuple[Change, ...]) -> ComputeSpec:
    static_lsn = _static_lsn(given.mode)
    settings = {option.name: option.value for option in given.cluster.settings}

    def field(name: str) -> str:
        """Return a field of the spec, or the setting that older specs have instead."""
        value = getattr(given, name)
        if found := settings.get(f"neon.{name}") if value is None else value:
            return found
        raise ConfigError(f"spec.{name}: missing (nor is there a setting neon.{name} in spec.cluster.settings)")

    try:
        ttid = TenantTimelineId(TenantId.parse(field("tenant_id")), TimelineId.parse(field("timeline_id")))
    except ValueError as error:
        raise ConfigError(f"spec: {error}") from None
    safekeepers, generation = ((), 0) if static_lsn else _safekeepers(given, settings.get("neon.safekeepers", ""))
    info = given.pageserver_connection_info
    return ComputeSpec(
        ttid=ttid,
        pageserver=_only_shard(info)
        if info
        else parse_pageserver(field("pageserver_connstring"), "spec.pageserver_connstring"),
        safekeepers=safekeepers,
        safekeepers_generation=generation,
        project_id=given.project_id or None,
        branch_id=given.branch_id or None,
        endpoint_id=given.endpoint_id or None,
        storage_auth_token=given.storage_auth_token or None,
        postgresql_conf=given.cluster.postgresql_conf,
        settings=given.cluster.settings,
        roles=tuple(_role(role, f"spec.cluster.roles[{i}]") for i, role in enumerate(given.cluster.roles)),
        databases=given.cluster.databases,
        skip_pg_catalog_updates=given.skip_pg_catalog_updates is True,
        delta_operations=given.delta_operations,
        catalog_changes=changes,
        is_replica=given.mode == "Replica",
        is_standby=given.mode == "Replica" and given.standby,
        static_lsn=static_lsn,
        verifiers=given.verifiers if static_lsn else None,
        upgrade=given.upgrade,
        copy=given.copy,
        follow=given.follow,
        history=given.history,
        keep_sessions=given.keep_sessions,
        copy_key=given.copy_key,
        memory_limit_mb=given.memory_limit_mb,
        memory_mb=given.memory_mb,
    )


def _static_lsn(mode: Any) -> Lsn | None:
    if mode in ("Primary", "Replica"):
        return None
    with contextlib.suppress(TypeError, KeyError, ValueError):
        if lsn := parse_lsn(str(mode["Static"])):
            return branch_lsn(lsn)
    raise ConfigError(f'spec.mode: {json.dumps(mode)} is none of "Primary", "Replica" and {{"Static": "LSN"}}')


def _only_shard(info: schema.ConnectionInfo) -> PageserverAddress:
    where = "spec.pageserver_connection_info"
    if len(info.shards) != 1 or info.shard_count > 1:
        raise ConfigError(f"{where}: {len(info.shards)} shards; sharded tenants are not supported yet")
    first = convert(next(iter(info.shards.values())), schema.Shard, f"{where}.shards").pageservers[0]
    where += ".shards.pageservers[0].libpq_url"
    return parse_pageserver(convert(first.get("libpq_url"), str, where), where)


def parse_pageserver(connstring: str, what: str) -> PageserverAddress:
    """Check a pageserver connection string. Raises ConfigError naming the field."""
    if "," in connstring:
        raise ConfigError(f"{what}: {connstring!r} lists several shards; sharded tenants are not supported yet")
    try:
        parts = conninfo_to_dict(connstring)
    except ProgrammingError as error:
        raise ConfigError(f"{what}: {connstring!r} is not a connection string: {str(error).strip()}") from None
    host, port = str(parts.get("host") or ""), str(parts.get("port") or PAGESERVER_PORT)
    if not host or not port.isdecimal():
        raise ConfigError(
            f"{what}: {connstring!r} names no host (for example postgresql://no_user@127.0.0.1:{PAGESERVER_PORT})"
        )
    return PageserverAddress(connstring, host, int(port))


def _safekeepers(spec: schema.Spec, setting: str) -> tuple[tuple[str, ...], int]:
    listed, generation = spec.safekeeper_connstrings, spec.safekeepers_generation
    if not listed:
        if setting.startswith("g#"):
            number, _, setting = setting[2:].partition(":")
            if not number.isdecimal():
                raise ConfigError(f"spec.cluster.settings: neon.safekeepers: {number!r} is not a generation number")
            generation = int(number)
        listed = tuple(part.strip() for part in setting.split(",") if part.strip())
    if not listed:
        raise ConfigError("spec.safekeeper_connstrings: a primary or replica needs a list of HOST:PORT")
    for item in listed:
        parse_host_port(item, what="spec.safekeeper_connstrings")
    if len(set(listed)) != len(listed):
        raise ConfigError(f"spec.safekeeper_connstrings: a safekeeper is listed twice: {', '.join(listed)}")
    return listed, generation


def _role(role: schema.Role, where: str) -> Role:
    secret = role.encrypted_password
    if len(secret) == 32 and not set(secret) - set("0123456789abcdef"):
        secret = "md5" + secret
    if secret and not (secret.startswith("SCRAM-SHA-256$") or (secret.startswith("md5") and len(secret) == 35)):
        raise ConfigError(f"{where}.encrypted_password: neither an md5 hash of 32 digits nor a SCRAM-SHA-256 verifier")
    return Role(role.name, secret or None, role.options)
