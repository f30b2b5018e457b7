"""The records of the control plane's decisions. ``log.py`` stores them, and other modules read them or alter a draft.

A *project* is a tenant. A *branch* is a name that points to a timeline: restoring a branch puts another timeline under the
name. An *endpoint* is a compute that may be asleep; whether it runs is not in here, because the compute host knows.
A timeline outlives the branch that pointed to it for the retention period, and for as long as others begin in it.

Invariants: a project has one default branch; each branch points to a timeline of its project; a timeline is pointed to by at
most one branch; a branch has at most one read-write endpoint. The generation of a tenant only grows, and each attachment has
its own.

A field with its default value is not stored, so no field is ever null in the log. Times are seconds since 1970.
"""

import time
from collections.abc import ItemsView
from typing import Annotated, Any, Literal, TypeVar

import msgspec

from neon_services.control_plane.state.people import ApiKey, LoginChange, PersonalLogin, ProjectRole, User
from neon_services.control_plane.state.sources import Follow
from neon_services.ground.errors import NeonError
from neon_services.ground.validation import about
from neon_services.protocols.api_errors import Cause
from neon_services.protocols.branch_copy import Rule
from neon_services.protocols.catalogs import Arrival

T = TypeVar("T")

DEFAULT_RETENTION_S = 7 * 86400
#: A deleted project or branch can be recovered for the retention period, and at least for this long.
RECOVERY_WINDOW_S = 7 * 86400
BRANCH_RECOVERY_WINDOW_S = 86400
OPERATIONS_KEPT = 100  # per project
PAST_PREFIX = "past-"  # of the id of a compute at a fixed LSN, which only its host knows

Scheduling = Literal["active", "pause", "draining"]
#: Actions that old clients know, too: one that they do not know breaks them.
Action = Literal[
    "create_branch", "create_timeline", "create_compute", "start_compute", "suspend_compute", "apply_config",
    "delete_timeline", "timeline_archive", "detach_parent_branch", "replace_safekeeper",
]  # fmt: skip


class Missing(NeonError):
    """A requested object does not exist. The message names the object."""


class Refused(NeonError):
    """The request cannot be carried out; the text tells the client's user why, and how to mend it."""

    def __init__(self, status: int, message: str, code: str = "") -> None:
        super().__init__(message, code=code)
        self.status = status


class _Part(msgspec.Struct, omit_defaults=True):
    """The base class of all parts of the state."""


class Pageserver(_Part):
    """A registered pageserver: where it listens, and whether it accepts more tenants."""

    host: str
    port: int
    http_host: str
    http_port: int
    zone: str = ""
    scheduling: Scheduling = "active"
    until_restart: bool = False  # it takes tenants again when it has started anew
    started: bool = False  # it has asked for its tenants; before that its silence means nothing
    left_at: float = 0  # when tenants left it last because it was gone
    cores: int = 0  # of its host, as it said at its start; 0 for a release before 0.6.0


class Safekeeper(_Part):
    """A registered safekeeper: where it listens, and whether it accepts more timelines."""

    host: str
    port: int
    http_port: int
    zone: str = ""
    scheduling: Scheduling = "active"
    standalone: bool = False  #: while no other safekeeper is registered, this one may be the only member of a timeline


class ComputeHost(_Part):
    """A registered compute host: where its agent listens, and whether it accepts more endpoints."""

    url: str
    pg_versions: list[int]
    zone: str = ""
    scheduling: Scheduling = "active"
    until_restart: bool = False  # a playbook has drained it for a reboot, and the next run of a playbook activates it
    cores: int = 0  # 0 if its registration did not say


class Timeline(_Part):
    """One history of pages and WAL."""

    safekeepers: list[int]
    safekeepers_generation: int = 1
    wanted_safekeepers: list[int] = []  # the members that it is to get
    new_safekeepers: list[int] = []  # while the members change, these decide together with the old ones
    former_safekeepers: list[int] = []  # they may still have a copy
    ancestor: str = ""
    ancestor_lsn: str = ""  # where it begins there; "": at the end that the ancestor has when it is made
    created_at: float = 0  # 0: nobody knows
    ready: bool = False  # it is on its pageserver and on a majority of its safekeepers
    safekeepers_missing: list[int] = []  # members that did not answer when it was created
    deleted_at: float = 0  # everywhere; it is deleted once more when nothing can be under way that would bring it back
    lost_at: float = 0  # when safekeepers had lost it last
    kept_lsn: str = ""  # up to where it was there again then
    first_lsn: str = ""  # before it, the project's first role and database were still being created, or pg_upgrade ran
    verified_lsn: str = ""  # of a logical follower: after it, rows may have been applied without their migration's DDL
    followed_until: str = ""  # the LSN of a logical follower's cutover
    has_handed_over: bool = False  # its branch has passed the jobs and foreign servers on to a new default branch
    is_standstill: bool = False  # it keeps a logical follower's last verified state while a fresh copy is made
    pg_version: int = 0  # 0: the one that the project was created with
    is_copy: bool = False  # the root of a schema-only or masked branch
    masking_rules: list[Rule] | None = None  # of such a root; None: schema-only
    is_approved: bool = False  # those rules were the approved ones
    covered_columns: str | None = None  # digests of those that existed when the wildcards of these rules were given
    lineage: str = ""  # the same for all roots that refreshes have given one branch


class Role(_Part):
    """A role. ``password`` is sealed with the key of the control planes' hosts, and counts only while it fits the verifier."""

    created_at: float
    updated_at: float
    verifier: str = ""
    password: str = ""
    no_login: bool = False
    superuser: bool = False
    protected: bool = False
    # These two come from Postgres's catalog (catalogs.py).
    reaches_host: bool = False
    expired: bool = False


class Database(_Part):
    """A database of a branch."""

    id: int
    owner: str
    created_at: float
    updated_at: float


class CatalogChange(_Part):
    """A change to roles or databases that the running compute, or the next one to start, must apply.

    Postgres may still refuse a ``tentative`` change, so it carries its role or database itself. That of any other change is
    in its branch already.
    """

    kind: Literal["role", "database", "delete_role", "delete_db", "rename_db"]
    name: str
    new_name: str = ""
    tentative: bool = False
    creates: bool = False  # the name must be free
    role: Role | None = None
    database: Database | None = None
    may_reach_host: bool = False  # the key that asked for it is not limited to one project
    operation: str = ""  # a client waits for it
    first: bool = False  # it creates the database that the project begins with
    #: With the kind "role" and no ``role``, so that an earlier release drops the change and creates no permanent login.
    login: LoginChange | None = None


class Takeover(_Part):
    """The work that a compute must do before clients connect to data that came from another branch or time.

    The fields have the meanings of those in ``protocols.catalogs.Change``.
    """

    number: int  # as that of a catalog change
    verifiers: dict[str, str] | None = None
    other_verifiers: str = ""
    arrival: Arrival = "import"
    own_timelines: list[str] = []
    operation: str = ""  # a restore, which has finished only when the branch serves


class Handover(_Part):
    """A compute's part in a change of the default branch (default_branch.py)."""

    number: int  # as that of a catalog change
    acts: bool  # the branch is to run the jobs and reach the foreign servers, or else to stop that
    operation: str = ""  # a client waits for it


class Preload(_Part):
    """Libraries that Postgres loads at its start."""

    use_defaults: bool = True
    libraries: list[str] = []


class ScheduleItem(_Part):
    """One entry of a snapshot schedule, as the client gave it."""

    frequency: Annotated[str, about("hourly, daily, weekly, monthly or yearly.")]
    hour: Annotated[int | None, about("From 0, the default, to 23, in UTC.")] = None
    day: Annotated[int | None, about("Of the week, from 1 (Monday) to 7, or of the month, from 1 to 31. Defaults to 1.")] = None
    month: Annotated[int | None, about("From 1, the default, to 12.")] = None
    retention_seconds: Annotated[int | None, about("Defaults to 35 days.")] = None


class Filling(_Part):
    """The copy into a schema-only or masked branch, which one control plane is carrying out (nodes/filling.py)."""

    source: str  # a disposable timeline that begins in the parent's
    until: float  # the end of that control plane's lease
    refreshes: str = ""  # the branch that is to get the timeline (api/refresh.py)

    @property
    def job_id(self) -> str:
        """Return the ID of the copy job on a compute host."""
        return f"copy-{self.source[:16]}"


class Branch(_Part):
    """A name for a timeline, with what a compute has on it."""

    name: str
    timeline: str
    created_at: float
    updated_at: float
    parent: str = ""
    parent_lsn: str = ""
    parent_time: str = ""
    #: What Postgres's catalogs do not say of roles and databases: passwords, ids and times. Not a list of what exists.
    roles: dict[str, Role] = {}
    databases: dict[str, Database] = {}
    #: Changes that no compute has carried out yet, by a number that grows and never comes again.
    catalog_changes: dict[str, CatalogChange] = {}
    default: bool = False
    protected: bool = False
    expires_at: float = 0
    ttl_s: int = 0  # it had so long when that was set, and has again after a reset
    last_reset_at: float = 0
    restores: str = ""  # the branch whose place it takes when the restore of a snapshot is finalized
    restores_other: bool = False  # its data do not come from that branch
    copied_roles: list[str] = []  # all that it has ever got with copied data (passwords.py)
    takeover: Takeover | None = None
    handover: Handover | None = None
    former_timelines: dict[str, float] = {}  # what it pointed to before restores, and until when (history.py)
    inherited_settings: dict[str, str] = {}  # of its parent's endpoint: those that its data depend on
    annotations: dict[str, str] = {}
    schedule: list[ScheduleItem] = []  # of its snapshots
    scheduled_until: float = 0  # the times of the schedule up to then are served
    scheduled: bool = False  # it is a snapshot that a schedule has taken
    filling: Filling | None = None
    source: str = ""  # the branch that it was made from; unlike the parent, a restore in place leaves it alone
    created_by: str = ""
    owners_only: bool = False  # it was made from a protected branch, and no owner has opened it to developers
    revocations: int = 0  # counts the personal logins that were taken back, for computes that read its past
    approved_rules: list[Rule] | None = None  # developers may make masked copies with these
    approved_columns: str = ""  # digests of those that it had then, if the rules have a wildcard
    refresh_interval_s: int = 0
    refresh_at: float = 0
    refresh_was_allowed: bool = False  # the schedule was set with the right to a source that was protected then
    refresh_error: str = ""  # of the last attempt

    def next_number(self) -> int:
        """Return the number for a change that comes after all due changes."""
        numbers = [*map(int, self.catalog_changes), *(due.number for due in (self.takeover, self.handover) if due)]
        return max(max(numbers, default=0) + 1, time.time_ns() // 1000)

    def note(self, change: CatalogChange) -> None:
        """Add a change to a draft. Who has carried out earlier ones takes them away by their numbers, maybe much later."""
        self.catalog_changes[str(self.next_number())] = change

    def awaited(self) -> list[str]:
        """Return the operations of the changes that clients wait for."""
        changes = *self.catalog_changes.values(), self.takeover, self.handover
        return [due.operation for due in changes if due and due.operation]


class Endpoint(_Part):
    """A compute of a branch, on one compute host."""

    branch: str
    compute_host: str
    created_at: float
    updated_at: float
    name: str = ""
    disabled: bool = False
    suspend_timeout_s: int = 0  # 0: the default; -1: never
    compute_units: float = 1  # at most: a unit is a processor with 4 GiB of memory
    compute_units_min: float = 1
    #: A client has set the minimum, and hosts reserve it. Earlier releases only stored it, and their hosts may have no room.
    reserves: bool = False
    is_sized: bool = False  # a client has set a size, which may equal the default
    pg_settings: dict[str, str] = {}
    must_stop: bool = False  # it may still run on the timeline that its branch pointed to before
    preload: Preload | None = None  # None: the project's
    #: Counts changes of its configuration; a running compute has heard of ``told_version``, and restarts for the last one.
    version: int = 0
    told_version: int = 0
    restart_version: int = 0
    #: If set, the endpoint is internal and exists until then at most. It changes the catalog of a branch that has none.
    internal_until: float = 0
    read_only: bool = False  # a replica
    pooler_enabled: bool = False
    standby: bool = False  # a client has asked for one
    standby_host: str = ""  # without ``standby``: of its successor in a handover
    #: Counts its changes of host. Proxies and agents tell a stale compute or request by it.
    moves: int = 0
    has_closed_log: bool = False  # it came from a branch that only owners may use, with that branch's statements in its log
    moved_at: float = 0
    start_until: float = 0  # not 0: it has failed over and does not run yet; control planes retry its start until then
    leaving_until: float = 0  # it is being stopped to leave a draining host, and must not start there until then
    failovers: list[float] = []  # the times of its last moves that were not planned, so that control planes back off together
    keep_sessions: bool = False

    @property
    def reserved_units(self) -> float:
        """Return the compute units that the endpoint is guaranteed while it runs."""
        return self.compute_units_min if self.reserves else 0

    @property
    def has_own_size(self) -> bool:
        """Return whether a client has set a size. The records of earlier releases show that only by the size itself."""
        return self.is_sized or self.reserves or self.compute_units != 1


class DeletedBranch(_Part):
    """A branch that can be recovered, with its endpoints."""

    branch: Branch
    deleted_at: float
    endpoints: dict[str, Endpoint] = {}
    has_expired: bool = False


class Operation(_Part):
    """Work that a client asked for and may wait for."""

    action: Action
    created_at: float
    branch: str = ""
    endpoint: str = ""
    finished_at: float = 0
    error: str = ""
    error_status: int = 0
    warning: str = ""
    copy: str = ""  # the branch whose filling it waits for, to refresh ``branch``
    stops: list[str] = []  # the deleted endpoints whose computes it waits for


class Upgrade(_Part):
    """A major upgrade that one control plane is carrying out (nodes/upgrades.py)."""

    operation: str
    branch: str
    source: str  # the branch's timeline
    pg_version: int
    until: float  # the end of that control plane's lease
    finalize: bool = False
    paused: bool = False  # no primary may start on the source
    timeline: str = ""  # the new one

    @property
    def job_id(self) -> str:
        """Return the ID of the pg_upgrade job on a compute host."""
        return f"upgrade-{self.timeline[:16]}"


_Allowance = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]


class Quota(msgspec.Struct, frozen=True, omit_defaults=True):
    """The limits on a project's usage, in Neon's fields. 0 means no limit."""

    active_time_seconds: Annotated[_Allowance, about("For a calendar month in UTC, as the next three. 0 is no limit.")] = 0
    compute_time_seconds: _Allowance = 0
    written_data_bytes: _Allowance = 0
    data_transfer_bytes: _Allowance = 0
    logical_size_bytes: Annotated[_Allowance, about("Of each branch.")] = 0
    branches_limit: Annotated[_Allowance, about("Branches and snapshots. Neon has no such field here.")] = 0


class Project(_Part):
    """A tenant with its branches."""

    name: str
    tenant: str
    pg_version: int  # at its creation: see major_of
    created_at: float
    updated_at: float
    pageserver: int
    generation: int = 1
    attached_generation: int = 0  # the pageserver and the running computes know of this one
    former_pageservers: list[int] = []  # they may still have the tenant
    secondary: int | None = None  # the pageserver that keeps copies of its hot layers
    placed: bool = False  # an operator has put it there, so it stays as long as that pageserver does
    fixed: bool = False  # it stays where it is, even on nodes that are gone: a compute that is not ours knows no others
    history_retention_s: int = DEFAULT_RETENTION_S
    logical_replication: bool = False
    shares_passwords: bool = False  # a new branch keeps the passwords of its source, unless that is protected
    shares_statements: bool = False  # every developer's migration check gets the statements of the default branch
    default_acts: bool = False  # the jobs and foreign servers have moved with the default branch at least once
    copy_key: str = ""  # computes encrypt the options of a copy's foreign servers with it; no client gets it
    endpoint_defaults: dict[str, Any] = {}
    allowed_ips: list[str] = []
    branches: dict[str, Branch] = {}
    timelines: dict[str, Timeline] = {}
    #: Moments of branches (``parent``) that are kept, as branches that no endpoint can have.
    snapshots: dict[str, Branch] = {}
    endpoints: dict[str, Endpoint] = {}
    #: Endpoints that may still run on a compute host that they have left, or after their end: host by endpoint.
    departed: dict[str, str] = {}
    operations: dict[str, Operation] = {}
    preload: Preload | None = None  # None: the defaults
    #: If set, a client has deleted the project. Its data stay until then, and its endpoints are set aside.
    recoverable_until: float = 0
    recovery_window_s: int = RECOVERY_WINDOW_S  # from that deletion until then
    deleted_endpoints: dict[str, Endpoint] = {}
    deleting: bool = False  # it is being purged
    deleted_at: float = 0  # as that of a timeline
    upgrade: Upgrade | None = None
    follow: Follow | None = None
    grants: dict[str, ProjectRole] = {}  # by rights.grantee()
    deleted_branches: dict[str, DeletedBranch] = {}
    quota: Quota = Quota()
    exhausted: str = ""  # the field of the quota that it has used up, so that no compute may run
    exhausted_until: float = 0  # the end of that month
    failovers: list[float] = []  # of its tenant, as those of an endpoint
    moved_for_wal_at: float = 0  # when its tenant last moved to relieve a busy pageserver
    counted_on: int | None = None  # the pageserver that it left so first, and among whose tenants it still counts

    @property
    def follower_id(self) -> str:
        """Return the ID of the follower's job on a compute host."""
        return f"follow-{self.tenant[:16]}"

    @property
    def is_following(self) -> bool:
        """Return whether the project's follower should take the source's changes."""
        follow = self.follow
        return follow is not None and not (follow.stopped or follow.ended_at or self.recoverable_until or self.deleting)

    def follow_of(self, branch_id: str) -> Follow | None:
        """Return the branch's following, or None unless the branch has a source and has not been cut over."""
        return self.follow if self.follow and self.follow.branch == branch_id and not self.follow.ended_at else None

    def takes_outside_wal(self, branch_id: str) -> bool:
        """Return whether the branch receives a physical source's WAL, so that only computes of its past may run."""
        follow = self.follow_of(branch_id)
        return follow is not None and not follow.is_logical

    def refuse_if_following(self, branch_id: str, consequence: str) -> None:
        """Raise Refused if the branch follows an outside Postgres, or receives a fresh copy of one."""
        if self.follow_of(branch_id) or (self.follow and self.follow.fresh_copy and self.follow.subscriber == branch_id):
            name = self.branches[branch_id].name
            raise Refused(
                422, f"branch {name} follows an outside Postgres, so {consequence}: create a branch of it, or cut over"
            )

    def timeline_major(self, timeline_id: str) -> int:
        """Return the Postgres major of a timeline."""
        return (timeline_id in self.timelines and self.timelines[timeline_id].pg_version) or self.pg_version

    def major_of(self, branch_id: str = "") -> int:
        """Return the Postgres major of a branch, or of the default branch."""
        branch = self.branches.get(branch_id) or next((branch for branch in self.branches.values() if branch.default), None)
        return self.pg_version if branch is None else self.timeline_major(branch.timeline)

    def copied_root(self, timeline_id: str) -> Timeline | None:
        """Return the schema-only or masked copy that a timeline is or descends from."""
        timeline = self.timelines[timeline_id]
        while timeline.ancestor in self.timelines:
            timeline = self.timelines[timeline.ancestor]
        return timeline if timeline.is_copy else None

    def share_copy(self, timeline_id: str, other_id: str) -> bool:
        """Return whether both timelines descend from the same schema-only or masked branch, or both from none."""
        one, other = self.copied_root(timeline_id), self.copied_root(other_id)
        return one is other or bool(one and other and one.lineage and one.lineage == other.lineage)

    def fillings(self) -> dict[str, Filling]:
        """Return the copies that are under way, by branch."""
        return {branch_id: branch.filling for branch_id, branch in self.branches.items() if branch.filling}

    def end_filling(self, branch_id: str, error: str = "", status: int = 0) -> None:
        """Record that the data of a schema-only or masked branch are copied or have failed, and finish its operations."""
        filling, self.branches[branch_id].filling = self.branches[branch_id].filling, None
        if filling is not None and filling.refreshes in self.branches:
            self.branches[filling.refreshes].refresh_error = error
        for operation_id, operation in self.operations.items():
            if operation.branch == branch_id or operation.copy == branch_id:
                self.finish(operation_id, error, status)

    def is_paused(self, endpoint: Endpoint) -> bool:
        """Return whether an upgrade keeps the endpoint from starting."""
        upgrade = self.upgrade
        if upgrade is None or not upgrade.paused or endpoint.read_only:
            return False
        return self.branch(endpoint.branch).timeline == upgrade.source

    def end_upgrade(self, error: str = "", status: int = 0) -> None:
        """End the upgrade in a draft. After a success, the reconciler ends its operation."""
        assert self.upgrade is not None
        if error:
            self.finish(self.upgrade.operation, f"the branch is unchanged: {error}", status)
        self.upgrade = None

    def branch(self, branch_id: str) -> Branch:
        """Return the branch with this ID. Raises Missing."""
        return _find(self.branches, branch_id, "branch")

    def endpoint(self, endpoint_id: str) -> Endpoint:
        """Return the endpoint with this ID. Raises Missing."""
        return _find(self.endpoints, endpoint_id, "endpoint")

    def default_branch(self) -> str:
        """Return the id of the branch that is meant when none is named."""
        return next(branch_id for branch_id, branch in self.branches.items() if branch.default)

    def endpoints_of(self, branch_id: str) -> dict[str, Endpoint]:
        """Return the endpoints of a branch."""
        return {endpoint_id: endpoint for endpoint_id, endpoint in self.endpoints.items() if endpoint.branch == branch_id}

    def acts(self, branch: Branch) -> bool:
        """Return whether the branch runs the jobs and reaches the foreign servers. At first that is the one that is no copy."""
        return branch.default if self.default_acts else not branch.source and not branch.parent

    def primary_of(self, branch_id: str) -> str | None:
        """Return the id of a branch's read-write endpoint."""
        return next((i for i, endpoint in self.endpoints_of(branch_id).items() if not endpoint.read_only), None)

    def may_serve(self, branch_id: str, now: float) -> bool:
        """Return whether the branch has a read-write endpoint that a client could start."""
        primary = self.endpoints.get(self.primary_of(branch_id) or "")
        return primary is not None and not primary.disabled and not self.is_exhausted(now)

    def is_run_by_others(self, branch_id: str) -> bool:
        """Return whether a compute of the inventory may serve the branch, which a primary of ours would supersede."""
        adopted = not self.timelines[self.branch(branch_id).timeline].created_at
        return self.fixed and adopted and self.primary_of(branch_id) is None

    def public_endpoints(self, branch_id: str | None = None) -> list[str]:
        """Return the ids of the endpoints that clients see, of one branch or of all; replicas last."""
        found = self.endpoints if branch_id is None else self.endpoints_of(branch_id)
        return sorted((i for i, endpoint in found.items() if not endpoint.internal_until), key=lambda i: found[i].read_only)

    def children_of(self, branch_id: str) -> list[str]:
        """Return the branches that were made from this one."""
        return [child_id for child_id, child in self.branches.items() if child.parent == branch_id]

    def finish(self, operation_id: str, error: str = "", status: int = 0) -> None:
        """End an operation in a draft, unless it has ended."""
        operation = self.operations.get(operation_id)
        if operation is not None and not operation.finished_at:
            operation.finished_at, operation.error, operation.error_status = time.time(), error, status

    def forget_old_operations(self) -> None:
        """Drop from a draft the finished operations that are older than the newest ``OPERATIONS_KEPT``."""
        for oldest in list(self.operations)[:-OPERATIONS_KEPT]:
            if self.operations[oldest].finished_at:
                del self.operations[oldest]

    def holders_of_timelines(self) -> list[Branch]:
        """Return the branches, the snapshots, and the deleted branches that can be recovered."""
        return [*self.branches.values(), *self.snapshots.values(), *(one.branch for one in self.deleted_branches.values())]

    def recoverable_until_of(self, deleted: DeletedBranch) -> float:
        """Return the time at which the data of a deleted branch are removed."""
        return deleted.deleted_at + max(BRANCH_RECOVERY_WINDOW_S, self.history_retention_s)

    def is_exhausted(self, now: float) -> bool:
        """Return whether a used-up quota keeps the project's computes from running."""
        return self.exhausted_until > now

    def has_timeline(self, timeline_id: str) -> bool:
        """Return whether the timeline's data have not been deleted."""
        return timeline_id in self.timelines and not self.timelines[timeline_id].deleted_at

    def unwanted_timelines(self) -> list[str]:
        """Return the timelines that are in no branch's history and are no other timeline's ancestor."""
        named = self.holders_of_timelines() if not self.deleting else []
        needed = {branch.timeline for branch in named} | ({self.upgrade.timeline} if self.upgrade else set())
        needed |= {branch.filling.source for branch in named if branch.filling}
        needed |= {i for branch in named for i in branch.former_timelines if self.has_timeline(i)}
        needed |= {timeline.ancestor for timeline in self.timelines.values() if not timeline.deleted_at}
        return [timeline_id for timeline_id in self.timelines if timeline_id not in needed]


class State(_Part):
    """The whole state of the control plane."""

    pageservers: dict[int, Pageserver] = {}
    safekeepers: dict[int, Safekeeper] = {}
    compute_hosts: dict[str, ComputeHost] = {}
    projects: dict[str, Project] = {}
    api_keys: dict[str, ApiKey] = {}
    #: Earlier releases ignore fields that they do not know. They ignore this table too, and so refuse these keys.
    narrow_keys: dict[str, ApiKey] = {}
    users: dict[str, User] = {}
    logins: dict[str, PersonalLogin] = {}  # by branch and name

    def peek(self) -> ItemsView[str, Project]:
        """Return all projects for reading only. A rule must look up by ID any project that it alters in a draft."""
        return dict.items(self.projects)  # and not those of a draft, which copies what it gives out

    def project(self, project_id: str) -> Project:
        """Return the project with this ID. Raises Missing, also for a project that a client has deleted."""
        project = self.stored_project(project_id)
        if project.recoverable_until:
            raise Missing(
                f"project {project_id} was deleted: `neonctl projects recover {project_id}` brings it back",
                code=Cause.PROJECT_NOT_FOUND,
            )
        return project

    def stored_project(self, project_id: str) -> Project:
        """Return a project whose data are kept, even a deleted one that can be recovered. Raises Missing."""
        project = _find(self.projects, project_id, "project")
        if project.deleting:
            raise Missing(f"project {project_id} was deleted", code=Cause.PROJECT_NOT_FOUND)
        return project

    def project_of_branch(self, branch_id: str) -> tuple[str, Project]:
        """Return the project with this branch. Raises Missing."""
        for project_id, project in self.peek():
            if branch_id in project.branches and not (project.deleting or project.recoverable_until):
                return project_id, self.projects[project_id]
        raise Missing(f"branch {branch_id} does not exist", code=Cause.BRANCH_NOT_FOUND)

    def project_of_endpoint(self, endpoint_id: str) -> tuple[str, Project]:
        """Return the project with this endpoint. Raises Missing."""
        for project_id, project in self.peek():
            if endpoint_id in project.endpoints and not project.deleting:
                return project_id, self.projects[project_id]
        raise Missing(f"endpoint {endpoint_id} does not exist", code=Cause.ENDPOINT_NOT_FOUND)


def _find(found: dict[str, T], name: str, kind: str) -> T:
    if name not in found:
        raise Missing(f"{kind} {name} does not exist", code=Cause(f"{kind.upper()}_NOT_FOUND"))
    return found[name]
