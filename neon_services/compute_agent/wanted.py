"""What an endpoint is to run with: what the control plane asks for, and what this host adds to it. Pure decisions.

The file of an endpoint is the configuration file of its compute_ctl, with one more field for the agent. It is a hint for the
agent's next start (which ports to take again, what a compute that still runs was told), never a proof that something runs.
"""

import json
import re
import zlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any, Self

from msgspec import Meta, Struct

from neon_services.compute_agent.sizing import Machine
from neon_services.ground.errors import ConfigError
from neon_services.ground.validation import convert

DEFAULT_SUSPEND_TIMEOUT_S = 300
NEVER = -1
PORTS_PER_ENDPOINT = 3
PORT_RANGE = 9000
TLS_FILE = "tls.pem"  # key and certificate in the directory of a compute: Postgres wants a key that belongs to its user
ENDPOINT_ID = re.compile(r"[a-z0-9][a-z0-9-]{0,39}")

#: A compute that runs cannot take another value of these: compute_ctl's /configure refuses it.
_FIXED_FIELDS = ("tenant_id", "timeline_id", "mode")
_SCHEDULERS = frozenset({"pg_cron", "pg_partman_bgw"})


@dataclass(frozen=True, slots=True)
class Wanted:
    """The body of ``PUT /v1/endpoint/{endpoint_id}``."""

    config: dict[str, Any]
    pg_version: int
    compute_units: float
    suspend_timeout_s: int
    min_compute_units: float = 0
    #: No other host has room for the minimum either.
    overcommit: bool = field(default=False, compare=False)
    #: The control plane cannot be sure that the endpoint still belongs here.
    only_if_running: bool = field(default=False, compare=False)

    @property
    def past_of(self) -> str | None:
        """Return the tenant of a compute at a fixed LSN, or None for any other compute."""
        spec = self.config["spec"]
        return str(spec.get("tenant_id")) if isinstance(spec.get("mode"), dict) else None

    @property
    def is_copy(self) -> bool:
        """Return whether this is the job that fills a schema-only or masked branch."""
        return bool(self.config["spec"].get("copy"))

    @property
    def is_history(self) -> bool:
        return bool(self.config["spec"].get("history"))

    @property
    def is_follower(self) -> bool:
        """Return whether this is the job that follows an outside Postgres."""
        return self.config["spec"].get("follow") is True

    @property
    def timeline(self) -> str:
        """Return the tenant, timeline and mode to which the compute's cache files belong."""
        mode = "Primary" if self.is_standby else self.config["spec"].get("mode")
        return "/".join(map(str, (self.config["spec"].get("tenant_id"), self.config["spec"].get("timeline_id"), mode)))

    @property
    def is_standby(self) -> bool:
        """Return whether the endpoint's primary is on another host."""
        return self.config["spec"].get("standby") is True

    @property
    def may_run_jobs(self) -> bool:
        """Return whether this is a primary that loads a scheduler, and so has work to do without any client."""
        spec = self.config["spec"]
        settings = {one.get("name"): one.get("value") for one in (spec.get("cluster") or {}).get("settings") or ()}
        libraries = str(settings.get("shared_preload_libraries")).split(",")
        is_primary = spec.get("mode") == "Primary" and not (self.is_copy or self.is_history or self.is_follower)
        return is_primary and not _SCHEDULERS.isdisjoint(map(str.strip, libraries))

    def promotes(self, running: "Wanted") -> bool:
        """Return whether this is the primary for which the running standby has kept its cache."""
        return running.is_standby and not self.is_standby and self.timeline == running.timeline

    def reverts_failover(self, running: "Wanted") -> bool:
        """Return whether this is a late request from before primary and standby changed places."""
        return self.is_standby != running.is_standby and self._number("moves") < running._number("moves")

    def follows_move(self, other: "Wanted") -> bool:
        """Return whether the endpoint has changed its host since the other request."""
        return self.moves > other.moves

    @property
    def moves(self) -> int:
        return self._number("moves")

    @property
    def is_transient(self) -> bool:
        """Return whether this is a job or a compute of the past, of which no control plane keeps a record."""
        return self.past_of is not None or self.is_copy or self.is_follower or self.is_history

    @property
    def idle_timeout_s(self) -> int | None:
        """Return how long the endpoint may be idle, or None for no limit."""
        return None if self.suspend_timeout_s == NEVER else self.suspend_timeout_s or DEFAULT_SUSPEND_TIMEOUT_S

    def needs_restart(self, running: "Wanted") -> bool:
        """Return whether a compute with the other configuration has to end for this one."""
        ours, theirs = self.config["spec"], running.config["spec"]
        if self._number("restart_version") > running._number("restart_version"):
            return True
        return self.pg_version != running.pg_version or any(ours.get(name) != theirs.get(name) for name in _FIXED_FIELDS)

    def is_outdated(self, running: "Wanted") -> bool:
        """Return whether the compute has other safekeepers or settings by now, which this control plane has not read yet."""
        return any(self._number(name) < running._number(name) for name in ("safekeepers_generation", "configuration_version"))

    @property
    def configuration_version(self) -> int:
        """Return the version of the configuration, which only grows."""
        return self._number("configuration_version")

    def _number(self, name: str) -> int:
        return int(self.config["spec"].get(name) or 0)

    @property
    def change_ids(self) -> set[str]:
        """Return the IDs of the due catalog changes."""
        return {str(change["id"]) for change in self.config["spec"].get("catalog_changes") or ()}


class _Change(Struct):
    id: Any


class _Cluster(Struct):
    settings: list[Any] = []


class _Spec(Struct):
    """The fields of a specification that the agent reads. compute_ctl validates the rest."""

    cluster: _Cluster | None = None
    catalog_changes: list[_Change] = []
    moves: int = 0


class _Config(Struct):
    spec: _Spec


class _Request(Struct):
    config: _Config
    pg_version: Annotated[int, Meta(gt=0, description="a major version, such as 15")]
    compute_units: Annotated[float, Meta(ge=0.01, le=1024)] = 1.0
    min_compute_units: Annotated[float, Meta(ge=0, le=1024)] = 0
    overcommit: bool = False
    only_if_running: bool = False
    suspend_timeout_seconds: Annotated[int, Meta(ge=NEVER, description="seconds; 0 is the default, -1 is never")] = 0


def parse_wanted(body: dict[str, Any]) -> Wanted:
    """Check a request. Raises ConfigError that names the field."""
    request = convert(body, _Request)
    if request.min_compute_units > request.compute_units:
        raise ConfigError("min_compute_units: it is above compute_units")
    return Wanted(
        body["config"],
        request.pg_version,
        request.compute_units,
        request.suspend_timeout_seconds,
        request.min_compute_units,
        request.overcommit,
        request.only_if_running,
    )


@dataclass(frozen=True, slots=True)
class HostSettings:
    """The settings that all endpoints of this host share."""

    advertise_host: str
    pg_distrib_dir: Path
    tls: bool = False
    machine: Machine = field(default_factory=Machine.this)
    units: float = 0  #: the compute units that the host guarantees to all endpoints together
    warm_wake: bool = False
    cache_limit_mb: int = 0  #: the limit of each endpoint's cache
    limits_memory: bool = False


@dataclass(frozen=True, slots=True)
class EndpointFile:
    """The content of an endpoint's file.

    ``first_port`` is Postgres's port, and those of compute_ctl and the pooler follow it.
    """

    wanted: Wanted
    first_port: int
    reserved_units: float = 0  #: the endpoint's minimum size, which is reserved while it runs
    #: The settings that were derived from the endpoint's size at its start.
    start_settings: dict[str, str] = field(default_factory=dict)
    release: str = ""  #: the release of the agent that started the compute

    def text(self, host: HostSettings, directory: Path) -> str:
        """Return compute_ctl's configuration with this host's settings.

        The host's own override the request's, but those derived from the size do not.
        """
        spec = self.wanted.config["spec"]
        cluster = spec.get("cluster") or {}
        local = {
            "port": str(self.first_port),
            "listen_addresses": host.advertise_host,
            "unix_socket_directories": str(directory),
        }
        if host.cache_limit_mb:
            local["neon.cache_limit"] = f"{host.cache_limit_mb}MB"
        if host.tls or (directory / TLS_FILE).exists():  # a running compute keeps the certificate that its clients bind to
            local |= {"ssl": "on", "ssl_cert_file": str(directory / TLS_FILE), "ssl_key_file": str(directory / TLS_FILE)}
        defaults = self.start_settings | host.machine.live_settings(self.wanted.compute_units)
        first, last = ([{"name": n, "value": v, "vartype": "string"} for n, v in part.items()] for part in (defaults, local))
        memory_mb = host.machine.memory_limit_mb(self.wanted.compute_units)
        spec = spec | {"memory_limit_mb" if host.limits_memory else "memory_mb": memory_mb}
        whole = {
            **self.wanted.config,
            "spec": {**spec, "cluster": {**cluster, "settings": [*first, *(cluster.get("settings") or []), *last]}},
            "compute_agent": {
                "config": self.wanted.config,
                "pg_version": self.wanted.pg_version,
                "compute_units": self.wanted.compute_units,
                "suspend_timeout_seconds": self.wanted.suspend_timeout_s,
                "min_compute_units": self.wanted.min_compute_units,
                "first_port": self.first_port,
                "reserved_units": self.reserved_units,
                "start_settings": self.start_settings,
                "release": self.release,
            },
        }
        return json.dumps(whole)

    @classmethod
    def parse(cls, text: str) -> Self:
        """Read what ``text`` has written. Raises ConfigError."""
        try:
            own = json.loads(text)["compute_agent"]
            size = float(own.get("reserved_units", 0)), dict(own.get("start_settings", {}))
            return cls(parse_wanted(own), int(own["first_port"]), *size, str(own.get("release", "")))
        except (ValueError, KeyError, TypeError) as error:
            raise ConfigError(f"not a valid endpoint file: {error!r}") from None


def port_candidates(endpoint_id: str, first: int, before: int | None, taken: set[int]) -> Iterator[int]:
    """Yield the free ports for an endpoint: its previous port first, then the others from an offset of its own.

    Proxies remember addresses for a while, and must not find another endpoint there soon after one has gone.
    """
    if before is not None and before not in taken:
        yield before
    ports = range(first, min(first + PORT_RANGE, 65536 - PORTS_PER_ENDPOINT), PORTS_PER_ENDPOINT)
    start = zlib.crc32(endpoint_id.encode()) % len(ports)
    yield from (port for port in (*ports[start:], *ports[:start]) if port not in taken)


def seconds_until_idle(now: float, last_used: float, timeout_s: int | None) -> float | None:
    """Return how long an unused endpoint may still run: None for no limit, and 0 if it is due for suspension."""
    return None if timeout_s is None else max(last_used + timeout_s - now, 0.0)
