"""How a tenant shard is attached to this node, and its settings: the API's JSON and the ``config-v1`` file.

Invariant: a generation never goes down: what is on disk was attached before, and a lower one is refused.
"""

import dataclasses
import sys
import tomllib
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
import tomli_w

from neon_services.ground.disk import REAL_DISK, Disk, read_file
from neon_services.ground.durable import replace_durably
from neon_services.ground.errors import ConfigError, CorruptionError
from neon_services.ground.http import ApiError, bad_request
from neon_services.ground.units import parse_duration
from neon_services.ground.validation import U32, Count, Seconds, convert, without_nulls

ATTACH_MODES = ("AttachedSingle", "AttachedMulti", "AttachedStale")
CONFIG_NAME = "config-v1"

INT, DURATION, BOOL, ANY = "integer", "duration", "boolean", "any"

#: Neon's settings of a tenant: name -> (type, built-in default); None: not set. Clients of the API send complete documents of
#: them, so there each is accepted, kept and shown again, whether it has an effect here or not.
TENANT_CONF: dict[str, tuple[str, Any]] = {
    "checkpoint_distance": (INT, 256 << 20),
    "checkpoint_timeout": (DURATION, "10m"),
    "compaction_target_size": (INT, 128 << 20),
    "compaction_period": (DURATION, "20s"),
    "compaction_threshold": (INT, 10),
    "compaction_fanout": (INT, 16),  # ours
    "compaction_upper_limit": (INT, 10),
    "compaction_algorithm": (ANY, {"kind": "legacy"}),
    "compaction_shard_ancestor": (BOOL, True),
    "compaction_l0_first": (BOOL, True),
    "compaction_l0_semaphore": (BOOL, True),
    "l0_flush_delay_threshold": (INT, None),
    "l0_flush_stall_threshold": (INT, None),
    "image_creation_threshold": (INT, 3),
    "image_layer_creation_check_threshold": (INT, 2),
    "image_creation_preempt_threshold": (INT, 3),
    "image_layer_force_creation_period": (DURATION, None),
    "gc_horizon": (INT, 64 << 20),
    "gc_period": (DURATION, "1hr"),
    "pitr_interval": (DURATION, "7 days"),
    "walreceiver_connect_timeout": (DURATION, "10s"),
    "lagging_wal_timeout": (DURATION, "10s"),
    "max_lsn_wal_lag": (INT, 1 << 30),
    "eviction_policy": (ANY, {"kind": "LayerAccessThreshold", "period": "20m", "threshold": "24h"}),
    "min_resident_size_override": (INT, None),
    "evictions_low_residence_duration_metric_threshold": (DURATION, "24h"),
    "heatmap_period": (DURATION, "0s"),
    "lazy_slru_download": (BOOL, False),
    "timeline_get_throttle": (ANY, None),
    "lsn_lease_length": (DURATION, "10m"),
    "lsn_lease_length_for_ts": (DURATION, "1m"),
    "timeline_offloading": (BOOL, True),
    "rel_size_v2_enabled": (BOOL, False),
    "gc_compaction_enabled": (BOOL, True),
    "gc_compaction_verification": (BOOL, True),
    "gc_compaction_initial_threshold_kb": (INT, 5 << 20),
    "gc_compaction_ratio_percent": (INT, 100),
    "sampling_ratio": (ANY, None),
    "relsize_snapshot_cache_capacity": (INT, 1000),
    "basebackup_cache_enabled": (BOOL, False),
}

#: The settings that have an effect. The others are refused in pageserver.toml, where people write them.
TENANT_CONF_IN_EFFECT = frozenset(
    {
        "checkpoint_distance",
        "checkpoint_timeout",
        "compaction_target_size",
        "compaction_period",
        "compaction_threshold",
        "compaction_fanout",
        "gc_horizon",
        "gc_period",
        "pitr_interval",
        "walreceiver_connect_timeout",
        "lagging_wal_timeout",
        "max_lsn_wal_lag",
        "lsn_lease_length",
        "eviction_policy",
    }
)


_TYPES = {INT: Count, BOOL: bool, ANY: Any}


class _Request(msgspec.Struct):
    generation: U32 | None = None
    shard_number: Count = 0
    shard_count: Count = 0
    shard_stripe_size: Count = 0


def check_tenant_conf(table: Any, where: str) -> dict[str, Any]:
    """The table without null values. Raises ConfigError naming the first unknown field or wrong type."""
    kept = convert(table, dict[str, Any], where)
    if unknown := [name for name in table if name not in TENANT_CONF]:
        raise ConfigError(f"{where}: unknown field {unknown[0]!r}")
    for name, value in kept.items():
        if (kind := TENANT_CONF[name][0]) == DURATION:
            kept[name] = _duration(value, f"{where}: {name}")
        else:
            convert(value, _TYPES[kind], f"{where}: {name}")
        try:
            tomli_w.dumps({name: value}).encode()
        except (TypeError, UnicodeError) as error:
            raise ConfigError(f"{where}: {name} cannot be stored as TOML: {error}") from None
    if "eviction_policy" in kept:
        kept["eviction_policy"] = _eviction_policy(kept["eviction_policy"], f"{where}: eviction_policy")
    return kept


def _duration(text: Any, where: str) -> str:
    """Validate a duration and return it without a fraction, which an earlier release could not read from ``config-v1`` after a
    rollback.
    """
    seconds = convert(text, Seconds, where)
    return f"{round(seconds * 1000)}ms" if "." in text else text


def _eviction_policy(given: Any, where: str) -> dict[str, Any]:
    policy = given if isinstance(given, dict) else {"kind": given}
    if (kind := policy.get("kind")) not in ("NoEviction", "LayerAccessThreshold", "OnlyImitiate"):  # Neon's spelling
        raise ConfigError(f"{where}: kind must be 'NoEviction' or 'LayerAccessThreshold', not {kind!r}")
    for name in () if kind == "NoEviction" else ("period", "threshold"):
        policy[name] = _duration(policy.get(name), f"{where}: {name}")
    return policy


class TenantConf:
    """The effective settings of a tenant: overrides, then the node's, then built-in ones. Durations are in seconds."""

    def __init__(self, overrides: dict[str, Any] | None = None, node: dict[str, Any] | None = None) -> None:
        self.values = {name: default for name, (_, default) in TENANT_CONF.items()} | (node or {}) | (overrides or {})

    def integer(self, name: str) -> int:
        return self.values[name]

    def seconds(self, name: str) -> float:
        return parse_duration(self.values[name])

    @property
    def eviction_policy(self) -> tuple[float, float] | None:
        """Return the seconds without a read after which a layer is evicted, and the period of that check.

        Return None if idle layers are never evicted.
        """
        policy = self.values["eviction_policy"]
        if policy["kind"] != "LayerAccessThreshold":
            return None
        return parse_duration(policy["threshold"]), parse_duration(policy["period"])


@dataclass(frozen=True, slots=True)
class LocationConf:
    """The mode, generation and settings of one tenant shard on this node."""

    mode: str  #: one of ATTACH_MODES or "Secondary"
    generation: int | None
    tenant_conf: dict[str, Any] = field(default_factory=dict)
    warm: bool = False
    shard_number: int = 0
    shard_count: int = 0
    stripe_size: int = 0

    @property
    def attached(self) -> bool:
        return self.mode in ATTACH_MODES

    def with_overrides(self, overrides: dict[str, Any]) -> "LocationConf":
        """Return a copy of this location with other tenant settings."""
        return dataclasses.replace(self, tenant_conf=overrides)

    @classmethod
    def from_request(cls, body: dict[str, Any]) -> "LocationConf | None":
        """Parse the body of PUT location_config. Return None for Detached. Raises ApiError 400 saying what is wrong."""
        mode = body.get("mode")
        if mode not in (*ATTACH_MODES, "Secondary", "Detached"):
            raise ApiError(400, f"mode must be one of {', '.join(ATTACH_MODES)}, Secondary, Detached, not {mode!r}")
        if mode == "Detached":
            return None
        request = convert(body, _Request, error=bad_request)
        if mode in ATTACH_MODES and request.generation is None:
            raise ApiError(400, f"mode {mode} needs a generation")
        if mode not in ATTACH_MODES and request.generation is not None:
            raise ApiError(400, "a secondary location has no generation")
        if "tenant_conf" not in body:
            raise ApiError(400, "field 'tenant_conf' is missing (it may be {})")
        secondary = body.get("secondary_conf") or {}
        return cls(
            mode,
            request.generation,
            check_tenant_conf(body["tenant_conf"], "tenant_conf"),
            bool(secondary.get("warm", False)) if isinstance(secondary, dict) else False,
            request.shard_number,
            request.shard_count,
            request.shard_stripe_size,
        )

    def to_response(self) -> dict[str, Any]:
        """The API's JSON."""
        return {
            "mode": self.mode,
            "generation": self.generation,
            "secondary_conf": None if self.attached else {"warm": self.warm},
            "shard_number": self.shard_number,
            "shard_count": self.shard_count,
            "shard_stripe_size": self.stripe_size,
            "tenant_conf": self.tenant_conf,
        }

    # -- config-v1

    def save(self, directory: Path, *, sync: bool = True, disk: Disk = REAL_DISK) -> None:
        """Write ``config-v1`` atomically."""
        if self.attached:
            mode = {"Attached": {"generation": self.generation, "attach_mode": self.mode.removeprefix("Attached")}}
        else:
            mode = {"Secondary": {"warm": self.warm}}  # type: ignore[dict-item]
        shard = {"number": self.shard_number, "count": self.shard_count, "stripe_size": self.stripe_size, "layout": 1}
        text = tomli_w.dumps({"mode": mode, "shard": shard, "tenant_conf": without_nulls(self.tenant_conf)})
        replace_durably(directory / CONFIG_NAME, text.encode(), sync=sync, disk=disk)

    @classmethod
    def load(cls, directory: Path, disk: Disk = REAL_DISK) -> "LocationConf":
        """Read ``config-v1``. Raises CorruptionError naming the file and what is wrong, FileNotFoundError."""
        path = directory / CONFIG_NAME
        try:
            table = tomllib.loads(read_file(disk, path, sys.maxsize).decode())
            (kind, detail), shard = next(iter(table["mode"].items())), table["shard"]
            return cls(
                mode="Attached" + detail["attach_mode"] if kind == "Attached" else "Secondary",
                generation=int(detail["generation"]) if kind == "Attached" else None,
                tenant_conf=check_tenant_conf(table["tenant_conf"], str(path)),
                warm=bool(detail.get("warm", False)),
                shard_number=int(shard.get("number", 0)),
                shard_count=int(shard.get("count", 0)),
                stripe_size=int(shard.get("stripe_size", 0)),
            )
        except (
            tomllib.TOMLDecodeError,
            UnicodeDecodeError,
            KeyError,
            TypeError,
            AttributeError,
            StopIteration,
            ConfigError,
        ) as error:
            raise CorruptionError(
                f"{path} is not a valid location config ({error}); remove the tenant's directory and attach the tenant again"
            ) from error
