"""The objects that ``/api/v2`` returns. ``responses.py`` fills them in, and docs/reference/openapi.yaml is made of them."""

from typing import Annotated, Any, Literal, NotRequired, TypedDict

from msgspec import Meta

from neon_services.control_plane.api.settings import (
    EndpointSettings,
    IdleTime,
    MaximumUnits,
    MinimumUnits,
    PgSettings,
    PreloadWish,
)
from neon_services.control_plane.state.model import Action, Quota
from neon_services.control_plane.state.people import Level
from neon_services.ground.openapi import shaped_like
from neon_services.ground.validation import about
from neon_services.protocols.keep_awake import Reason

DATE_TIME = Meta(extra_json_schema={"format": "date-time"})
Time = Annotated[str, DATE_TIME]
Placeholder = Annotated[str, about("A placeholder.")]
Empty = Annotated[dict[str, Any], about("Always empty.")]
Nothing = Annotated[list[dict[str, Any]], about("Always empty.")]
_Zone = Annotated[str, about("The DNS zone of the endpoints.")]
_Deletion = Annotated[Time, about("Only for a deleted project.")]


class Cursor(TypedDict):
    cursor: Annotated[str, about("Pass it to get the next page. The page after the last one is empty.")]


class Usage(TypedDict):
    active_time_seconds: Annotated[int, about("How long endpoints have run.")]
    compute_time_seconds: Annotated[int, about("The active time, multiplied by autoscaling_limit_max_cu.")]
    cpu_used_sec: Annotated[int, about("The CPU time of endpoints.")]
    written_data_bytes: Annotated[int, about("WAL written.")]
    data_transfer_bytes: Annotated[int, about("What Postgres has sent to clients.")]


class AllowedIps(TypedDict):
    ips: Annotated[list[str], about("Addresses, networks and ranges (FIRST-LAST) that may connect. Empty allows all.")]
    protected_branches_only: NotRequired[Annotated[bool, about("Must be false.")]]


class ProjectSettings(TypedDict, total=False):
    allowed_ips: AllowedIps
    enable_logical_replication: Annotated[bool, about("Sets wal_level to logical. It cannot be turned off again.")]
    share_passwords_with_branches: Annotated[
        bool, about("New branches keep the passwords of an unprotected source, and so can open it. Neon has no such field.")
    ]
    share_statements_with_branches: Annotated[
        bool, about("The migration check of any branch may show the default branch's statements. Neon has no such field.")
    ]
    preload_libraries: Annotated[dict[str, Any], shaped_like(PreloadWish)]
    quota: Annotated[dict[str, Any], shaped_like(Quota, "Only an admin changes it. Absent fields keep their values.")]


class Project(Usage):
    id: str
    name: str
    pg_version: int
    history_retention_seconds: int
    proxy_host: _Zone
    settings: ProjectSettings
    default_endpoint_settings: Annotated[dict[str, Any], shaped_like(EndpointSettings)]
    created_at: Time
    updated_at: Time
    deleted_at: NotRequired[_Deletion]
    recoverable_until: NotRequired[_Deletion]
    store_passwords: Annotated[bool, about("Always true.")]
    consumption_period_start: Annotated[Time, about("The counters run from the project's creation.")]
    consumption_period_end: Annotated[Time, about("The counters run until now.")]
    active_time: Annotated[int, about("The same as active_time_seconds.")]
    data_storage_bytes_hour: Annotated[int, about("The stored size, integrated over time.")]
    logical_size: NotRequired[Annotated[int, about("The sum over its branches, in bytes.")]]
    stored_size: NotRequired[Annotated[int, about("Bytes of all its layer files.")]]
    synthetic_storage_size: NotRequired[Annotated[int, about("An estimate in bytes, of the data once and the retained WAL.")]]
    branch_logical_size_limit: Annotated[int, about("The quota of each branch in MiB, or 0.")]
    branch_logical_size_limit_bytes: int
    quota_usage: NotRequired[Annotated[Usage, about("With a quota: the counters of this month. Neon has no such field.")]]
    quota_reset_at: NotRequired[Annotated[Time, about("With a quota: the end of this month.")]]
    quota_exceeded: NotRequired[Annotated[str, about("The field of the quota that keeps the endpoints suspended.")]]
    caller_role: NotRequired[Annotated[Level, about("In this project. Neon has no such field.")]]
    org_id: str
    platform_id: Placeholder
    region_id: Placeholder
    provisioner: Placeholder
    creation_source: Placeholder
    owner_id: Placeholder


class Creator(TypedDict):
    name: Annotated[str, about("Of the user, or else of the API key.")]


class Recovery(TypedDict):
    deleted_at: Time
    recoverable_until: Time
    deletion_method: Literal["user", "ttl"]


class Branch(Usage):
    id: str
    project_id: str
    name: str
    current_state: Literal["init", "ready"]
    pg_version: Annotated[int, about("Its Postgres major.")]
    default: bool
    protected: bool
    primary: Annotated[bool, about("Former name of default.")]
    parent_id: NotRequired[str]
    parent_lsn: NotRequired[str]
    parent_timestamp: NotRequired[Time]
    expires_at: NotRequired[Time]
    refreshes_from: NotRequired[Annotated[str, about("The source of a masked or schema-only copy that can be refreshed.")]]
    refresh_interval_seconds: NotRequired[int]
    refresh_error: NotRequired[Annotated[str, about("Why the last refresh has failed.")]]
    last_reset_at: NotRequired[Time]
    origin_id: NotRequired[
        Annotated[str, about("The branch whose history its data begin in; after a restore, maybe not its parent.")]
    ]
    origin_timestamp: Annotated[Time, about("The time of that point. For an LSN or a snapshot, when the copy was made.")]
    created_at: Time
    updated_at: Time
    state_changed_at: Time
    logical_size: NotRequired[Annotated[int, about("Bytes of all databases' tables and indexes. Absent until it is measured.")]]
    stored_size: NotRequired[Annotated[int, about("Bytes of its own layer files.")]]
    lost_objects: NotRequired[
        Annotated[int, about("Its own and its ancestors' objects that are missing or corrupt, and could not be repaired.")]
    ]
    init_source: Annotated[
        Literal["parent-data", "schema-only"], about("The latter also for masked branches, and descendants.")
    ]
    ttl_interval_seconds: NotRequired[Annotated[int, about("With an expiry: the time that a reset or restore gives it again.")]]
    follows: NotRequired[Annotated[str, about("The hosts of the outside Postgres that it follows.")]]
    owners_only: NotRequired[Annotated[bool, about("True if developers may not use it, although it is not protected.")]]
    created_by: NotRequired[Creator]
    recovery: NotRequired[Annotated[Recovery, about("Only for a deleted branch.")]]
    masked: NotRequired[Annotated[bool, about("True for a masked branch and its descendants.")]]
    creation_source: Placeholder


class AnnotatedObject(TypedDict):
    type: str
    id: str


class Annotation(TypedDict):
    object: AnnotatedObject
    value: dict[str, str]


class Endpoint(TypedDict):
    id: str
    project_id: str
    branch_id: str
    name: NotRequired[str]
    host: Annotated[str, about("The host name that clients connect to.")]
    proxy_host: _Zone
    type: Literal["read_write", "read_only"]
    current_state: Annotated[Literal["active", "idle"], about("It is idle from the moment when a suspension begins.")]
    disabled: bool
    autoscaling_limit_max_cu: MaximumUnits
    autoscaling_limit_min_cu: MinimumUnits
    has_minimum: Annotated[bool, about("Whether a client has set a minimum. Neon has no such field.")]
    has_own_size: Annotated[bool, about("Whether a client has set a minimum or a maximum. Neon has no such field.")]
    suspend_timeout_seconds: IdleTime
    settings: Annotated[dict[str, Any], shaped_like(PgSettings)]
    created_at: Time
    updated_at: Time
    started_at: NotRequired[Time]
    last_active: NotRequired[Time]
    kept_awake_by: NotRequired[Annotated[list[Reason], about("What prevents its suspension, however long it is idle.")]]
    keep_sessions: bool
    standby: bool
    standby_state: NotRequired[Annotated[str, about("With standby: active, idle, or unplaced without another compute host.")]]
    host_unreachable: NotRequired[Annotated[bool, about("Its agent does not answer, so it may run although it shows as idle.")]]
    problem: NotRequired[Annotated[str, about("Why its clients fail, or did in the last ten minutes, as its host sees it.")]]
    pooler_enabled: bool
    pooler_mode: Annotated[str, about("Always transaction.")]
    pooler_notice: NotRequired[Annotated[str, about("Why the -pooler name connects directly although the pooler is enabled.")]]
    passwordless_access: Annotated[bool, about("A placeholder.")]
    region_id: Placeholder
    provisioner: Placeholder
    creation_source: Placeholder


class Snapshot(TypedDict):
    id: str
    name: str
    source_branch_id: NotRequired[str]
    lsn: NotRequired[str]
    timestamp: NotRequired[Time]
    expires_at: NotRequired[Time]
    created_at: Time
    manual: Annotated[bool, about("False if a schedule has taken it.")]


class Role(TypedDict):
    branch_id: str
    name: str
    password: NotRequired[Annotated[str, about("Only when it is new.")]]
    authentication_method: Literal["password", "no_login"]
    protected: bool
    created_at: Time
    updated_at: Time


class Database(TypedDict):
    id: int
    branch_id: str
    name: str
    owner_name: str
    created_at: Time
    updated_at: Time


class Operation(TypedDict):
    id: str
    project_id: str
    branch_id: NotRequired[str]
    endpoint_id: NotRequired[str]
    action: Action
    status: Literal["running", "finished", "failed"]
    error: NotRequired[Annotated[str, about("Why it failed.")]]
    warning: NotRequired[Annotated[str, about("What a suspension or restart could not keep, such as very large statistics.")]]
    failures_count: Annotated[int, about("Not measured; always 0.")]
    total_duration_ms: int
    created_at: Time
    updated_at: Time


class Operations(TypedDict):
    """The base of every response to a change."""

    operations: list[Operation]


class ConnectionParameters(TypedDict):
    host: str
    pooler_host: str
    database: str
    role: str
    password: str


class Connection(TypedDict):
    connection_uri: str
    connection_parameters: ConnectionParameters


class Region(TypedDict):
    region_id: Placeholder
    name: Placeholder
    geo_lat: Placeholder
    geo_long: Placeholder
    default: bool
