"""The JSON of a compute's configuration, as far as compute_ctl reads it. ``spec.py`` interprets it."""

from dataclasses import dataclass
from typing import Annotated, Any, Self

from msgspec import Meta, Struct, field

from neon_services.ground.validation import Count, Name
from neon_services.protocols.branch_copy import CopyOrder
from neon_services.protocols.major_upgrade import Target
from neon_services.protocols.row_history import Order

_ACTIONS = ("delete_db", "rename_db", "delete_role", "rename_role")


class SettingText(str):
    """A scalar value as postgresql.conf writes it."""

    @classmethod
    def parse(cls, value: Any) -> Self:
        if not isinstance(value, str | int | float) or set(str(value)) & set("\0\r\n"):
            raise ValueError("expected a number, a boolean, or a string without a line break")
        return cls(("on" if value else "off") if isinstance(value, bool) else value)


_EMPTY = SettingText()


@dataclass(frozen=True, slots=True)
class Option:
    """A name with a typed value, as Neon's specs write settings and options of roles and databases."""

    name: Name
    value: SettingText = _EMPTY
    vartype: str = "string"


class Role(Struct):
    name: Name
    encrypted_password: str = ""
    options: tuple[Option, ...] = ()


@dataclass(frozen=True, slots=True)
class Database:
    """A database that must exist."""

    name: Name
    owner: Name
    options: tuple[Option, ...] = ()


class Cluster(Struct):
    postgresql_conf: str = ""
    settings: tuple[Option, ...] = ()
    roles: tuple[Role, ...] = ()
    databases: tuple[Database, ...] = ()


@dataclass(frozen=True, slots=True)
class DeltaOperation:
    """A rename or a deletion."""

    action: str
    name: Name
    new_name: str | None = None

    def __post_init__(self) -> None:
        if self.action not in _ACTIONS:
            raise ValueError(f"action {self.action!r} is none of {', '.join(_ACTIONS)}")
        if self.action.startswith("rename") and not self.new_name:
            raise ValueError("field 'new_name' is missing")


class Shard(Struct):
    pageservers: Annotated[list[dict[str, Any]], Meta(min_length=1)]


class ConnectionInfo(Struct):
    shards: dict[str, Any]
    shard_count: Count = 0


class Spec(Struct):
    mode: Any = "Primary"
    tenant_id: str | None = None
    timeline_id: str | None = None
    pageserver_connstring: str | None = None
    pageserver_connection_info: ConnectionInfo | None = None
    safekeeper_connstrings: tuple[str, ...] = ()
    safekeepers_generation: Count = 0
    project_id: str = ""
    branch_id: str = ""
    endpoint_id: str = ""
    storage_auth_token: str = ""
    skip_pg_catalog_updates: Any = False
    cluster: Cluster = field(default_factory=Cluster)
    delta_operations: tuple[DeltaOperation, ...] = ()
    verifiers: dict[str, str] | None = None
    upgrade: Target | None = None
    standby: bool = False
    copy: CopyOrder | None = None
    follow: bool = False
    history: Order | None = None
    keep_sessions: bool = False
    copy_key: str = ""
    memory_limit_mb: Count = 0
    memory_mb: Count = 0


class Jwks(Struct):
    keys: tuple[dict[str, Any], ...] = ()


class ComputeCtlConfig(Struct):
    jwks: Jwks = field(default_factory=Jwks)


class Config(Struct):
    spec: Spec
    compute_ctl_config: ComputeCtlConfig = field(default_factory=ComputeCtlConfig)
