"""The requests and responses of the safekeeper's HTTP API, in Neon's shapes. Its OpenAPI document is made of them.

Unknown fields in a request are ignored, because Neon's clients of other versions send them. A null field counts as absent.
"""

from typing import Annotated, Any, Literal, NotRequired, TypedDict

from msgspec import Meta

from neon_services.ground.openapi import shaped_like
from neon_services.ground.validation import U32, about
from neon_services.protocols.safekeeper_messages import MembershipJson
from neon_services.safekeeper.connections import PeerStatus, WalReceiverStatus
from neon_services.safekeeper.copies.pull_timeline import MAX_HOSTS

# The parsers in http_fields.py enforce these patterns and bounds, with better messages than msgspec's.
Id = Annotated[str, Meta(description="32 hexadecimal digits", extra_json_schema={"pattern": "^[0-9a-fA-F]{32}$"})]
LsnString = Annotated[
    str, Meta(description="position in the WAL: X/X", extra_json_schema={"pattern": "^[0-9a-fA-F]{1,8}/[0-9a-fA-F]{1,8}$"})
]
Number = Annotated[int, Meta(extra_json_schema={"minimum": 0, "maximum": (1 << 64) - 1})]
Flag = Literal["true", "false"]
Configuration = Annotated[dict[str, Any], shaped_like(MembershipJson)]
_Url = Annotated[str, Meta(extra_json_schema={"pattern": "^https?://"})]


class Status(TypedDict):
    id: int
    wal_refused: Annotated[str | None, about("Why this safekeeper refuses WAL, if it does.")]
    upload_lag_s: NotRequired[Annotated[float, about("Age of its oldest commit that is not in the bucket, if there is one.")]]
    upload_overdue: NotRequired[Annotated[bool, about("That age is a minute more than --wal-upload-interval.")]]
    diverged_timelines: NotRequired[Annotated[int, about("How many have commits that their leader lacks, if any.")]]
    slow_path: NotRequired[Annotated[str, about("Why it handles WAL in Python instead of C, if it does.")]]


class Utilization(TypedDict):
    timeline_count: int


class FilesystemUsage(TypedDict):
    data_dir: str
    capacity_bytes: int
    usage_bytes: int


class DebugDump(TypedDict):
    start_time: str
    finish_time: str
    timelines: list[dict[str, Any]]
    timelines_count: int
    config: dict[str, Any]


class TimelineName(TypedDict):
    tenant_id: Id
    timeline_id: Id


class TimelineCreateRequest(TimelineName):
    mconf: NotRequired[Configuration]
    pg_version: U32
    system_id: NotRequired[Number]
    wal_seg_size: NotRequired[U32]
    start_lsn: LsnString
    commit_lsn: NotRequired[LsnString]
    id_drawn_at: NotRequired[Annotated[float, about("Unix time. For a new random ID, the bucket is not searched for WAL.")]]


class ListedTimeline(TimelineName):
    commit_lsn: LsnString
    backlog_bytes: NotRequired[int]
    lost_objects: NotRequired[Annotated[int, about("WAL objects that are missing from the bucket, and have no copy here.")]]


class ChangedTimelines(TypedDict):
    timelines: list[ListedTimeline]
    cursor: Annotated[str, about("The value of since for the next request.")]
    is_partial: Annotated[bool, about("The list has only the timelines that have changed, and none was removed.")]


class TermStart(TypedDict):
    term: int
    lsn: LsnString


class AcceptorStatus(TypedDict):
    term: int
    epoch: int
    term_history: list[TermStart]


class PgInfo(TypedDict):
    pg_version: int
    system_id: int
    wal_seg_size: int


class TimelineStatus(TimelineName):
    mconf: Configuration
    acceptor_state: AcceptorStatus
    pg_info: PgInfo
    flush_lsn: LsnString
    timeline_start_lsn: LsnString
    local_start_lsn: LsnString
    commit_lsn: LsnString
    backup_lsn: LsnString
    peer_horizon_lsn: LsnString
    remote_consistent_lsn: LsnString
    peers: list[PeerStatus]
    walsenders: list[dict[str, Any]]
    walreceivers: list[WalReceiverStatus]


class Deleted(TypedDict):
    dir_existed: bool


class Digest(TypedDict):
    sha256: str


class PeerReport(TypedDict):
    last_log_term: NotRequired[Number]
    commit_lsn: LsnString
    backup_lsn: LsnString
    remote_consistent_lsn: LsnString
    peer_horizon_lsn: LsnString


class MembershipSwitched(TypedDict):
    previous_conf: Configuration
    current_conf: Configuration
    last_log_term: int
    flush_lsn: LsnString


class TermBumpRequest(TypedDict, total=False):
    term: Number


class TermBumped(TypedDict):
    previous_term: int
    current_term: int


class PullTimelineRequest(TimelineName):
    http_hosts: Annotated[list[_Url], Meta(min_length=1, max_length=MAX_HOSTS)]
    mconf: NotRequired[Configuration]
    require_all_hosts: NotRequired[bool]


class Pulled(TypedDict):
    safekeeper_host: str | None


class OffloadedWal(TypedDict):
    end_lsn: LsnString


class RestoreRequest(TypedDict):
    mconf: Configuration
    pageserver_lsn: LsnString
    survivor: NotRequired[bool]


class Restored(TypedDict):
    kept_lsn: LsnString
    replaced: bool


class CopyRequest(TypedDict):
    target_timeline_id: Id
    until_lsn: LsnString


class ControlFilePatch(TypedDict):
    updates: dict[str, Any]
    apply_fields: list[str]


class ControlFilePatched(TypedDict):
    old_control_file: dict[str, Any]
    new_control_file: dict[str, Any]


class Failpoint(TypedDict):
    name: str
    actions: str
