"""What an endpoint is to run with: what the control plane asks for, and what this host adds to it. Pure decisions.

The file of an endpoint is the configuration file of its compute_ctl, with one more field for the agent. It is a hint for the
agent's next start (which ports to take again, what a compute that still runs was told), never a proof that something runs.
"""

import json
import re
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Self

from msgspec import Meta, Struct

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


@dataclass(frozen=True, slots=True)
class Wanted:
    """The body of ``PUT /v1/endpoint/{endpoint_id}``."""

    config: dict[str, Any]
    pg_version: int
    compute_units: float
    suspend_timeout_s: int

    @property
    def idle_timeout_s(self) -> int | None:
        """How long the endpoint may be unused; None: for ever."""
        return None if self.suspend_timeout_s == NEVER else self.suspend_timeout_s or DEFAULT_SUSPEND_TIMEOUT_S

    def needs_restart(self, running: "Wanted") -> bool:
        """Whether a compute with the other configuration has to end for this one."""
        ours, theirs = self.config["spec"], running.config["spec"]
        if self._number("restart_version") > running._number("restart_version"):
            return True
        return self.pg_version != running.pg_version or any(ours.get(name) != theirs.get(name) for name in _FIXED_FIELDS)

    def is_outdated(self, running: "Wanted") -> bool:
        """Whether the compute has other safekeepers or settings by now, which this control plane has not read yet."""
        return any(self._number(name) < running._number(name) for name in ("safekeepers_generation", "configuration_version"))

    def _number(self, name: str) -> int:
        return int(self.config["spec"].get(name) or 0)

    @property
    def change_ids(self) -> set[str]:
        """Of the catalog changes that are due."""
        return {str(change["id"]) for change in self.config["spec"].get("catalog_changes") or ()}


class _Change(Struct):
    id: Any


class _Cluster(Struct):
    settings: list[Any] = []


class _Spec(Struct):
    """Only what the agent reads. compute_ctl validates the rest."""

    cluster: _Cluster | None = None
    catalog_changes: list[_Change] = []


class _Config(Struct):
    spec: _Spec


class _Request(Struct):
    config: _Config
    pg_version: Annotated[int, Meta(gt=0, description="a major version, such as 15")]
    compute_units: Annotated[float, Meta(ge=0.01, le=1024)] = 1.0
    suspend_timeout_seconds: Annotated[int, Meta(ge=NEVER, description="seconds; 0 is the default, -1 is never")] = 0


def parse_wanted(body: dict[str, Any]) -> Wanted:
    """Check a request. Raises ConfigError that names the field."""
    request = convert(body, _Request)
    return Wanted(body["config"], request.pg_version, request.compute_units, request.suspend_timeout_seconds)


@dataclass(frozen=True, slots=True)
class HostSettings:
    """What is the same for all endpoints of this host."""

    advertise_host: str
    pg_distrib_dir: Path
    tls: bool = False


@dataclass(frozen=True, slots=True)
class EndpointFile:
    """What the file of an endpoint says. ``first_port`` is Postgres's; those of compute_ctl follow it."""

    wanted: Wanted
    first_port: int

    def text(self, host: HostSettings, directory: Path) -> str:
        """compute_ctl's configuration, with the settings that are this host's to choose; they win over the request's."""
        spec = self.wanted.config["spec"]
        cluster = spec.get("cluster") or {}
        local = {
            "port": str(self.first_port),
            "listen_addresses": host.advertise_host,
            "unix_socket_directories": str(directory),
        }
        if host.tls:
            local |= {"ssl": "on", "ssl_cert_file": str(directory / TLS_FILE), "ssl_key_file": str(directory / TLS_FILE)}
        settings = [{"name": name, "value": value, "vartype": "string"} for name, value in local.items()]
        whole = {
            **self.wanted.config,
            "spec": {**spec, "cluster": {**cluster, "settings": [*(cluster.get("settings") or []), *settings]}},
            "compute_agent": {
                "config": self.wanted.config,
                "pg_version": self.wanted.pg_version,
                "compute_units": self.wanted.compute_units,
                "suspend_timeout_seconds": self.wanted.suspend_timeout_s,
                "first_port": self.first_port,
            },
        }
        return json.dumps(whole)

    @classmethod
    def parse(cls, text: str) -> Self:
        """Read what ``text`` has written. Raises ConfigError."""
        try:
            own = json.loads(text)["compute_agent"]
            return cls(parse_wanted(own), int(own["first_port"]))
        except (ValueError, KeyError, TypeError) as error:
            raise ConfigError(f"not a valid endpoint file: {error!r}") from None


def port_candidates(endpoint_id: str, first: int, before: int | None, taken: set[int]) -> Iterator[int]:
    """Where an endpoint may listen, but not where others do: where it did before, then from a place of its own on.

    Proxies remember addresses for a while, and must not find another endpoint there soon after one has gone.
    """
    if before is not None and before not in taken:
        yield before
    ports = range(first, min(first + PORT_RANGE, 65536 - PORTS_PER_ENDPOINT), PORTS_PER_ENDPOINT)
    start = zlib.crc32(endpoint_id.encode()) % len(ports)
    yield from (port for port in (*ports[start:], *ports[:start]) if port not in taken)


def seconds_until_idle(now: float, last_used: float, timeout_s: int | None) -> float | None:
    """How long an endpoint may still run when nobody uses it; None: for ever; 0: it is to be suspended."""
    return None if timeout_s is None else max(last_used + timeout_s - now, 0.0)
