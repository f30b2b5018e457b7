"""The JSON of a compute's configuration, as far as compute_ctl reads it. ``spec.py`` interprets it."""

from typing import Annotated, Any

from msgspec import Meta, Struct, field

from neon_services.ground.validation import Count, Name
from neon_services.protocols.catalogs import Change


class Option(Struct):
    name: Name
    value: str | bool | int | float = ""
    vartype: str = ""


class Role(Struct):
    name: Name
    encrypted_password: str = ""
    options: tuple[Option, ...] = ()


class Database(Struct):
    name: Name
    owner: Name
    options: tuple[Option, ...] = ()


class Cluster(Struct):
    postgresql_conf: str = ""
    settings: tuple[Option, ...] = ()
    roles: tuple[Role, ...] = ()
    databases: tuple[Database, ...] = ()


class DeltaOperation(Struct):
    action: str
    name: Name
    new_name: str = ""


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
    skip_pg_catalog_updates: bool = False
    cluster: Cluster = field(default_factory=Cluster)
    delta_operations: tuple[DeltaOperation, ...] = ()
    catalog_changes: tuple[Change, ...] = ()


class Jwks(Struct):
    keys: tuple[dict[str, Any], ...] = ()


class ComputeCtlConfig(Struct):
    jwks: Jwks = field(default_factory=Jwks)


class Config(Struct):
    spec: Spec
    compute_ctl_config: ComputeCtlConfig = field(default_factory=ComputeCtlConfig)
