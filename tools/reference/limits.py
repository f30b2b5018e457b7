"""limits.md. Every value is a constant of the code, or the default of a flag."""

from collections.abc import Iterator

from neon_services.compute.datadir import clean_stop
from neon_services.compute_agent import agent, cgroups, log_files, wanted
from neon_services.compute_agent import main as agent_main
from neon_services.compute_agent import schema as agent_schema
from neon_services.control_plane.api import (
    catalog,
    endpoints,
    postgres_settings,
    projects,
    schema,
    services,
    sessions,
    settings,
)
from neon_services.control_plane.api.access import grants, keys, logins, oidc
from neon_services.control_plane.api.limits import Limits
from neon_services.control_plane.state import audit_log, backup_schedule, model, placement, users
from neon_services.ground import http
from neon_services.ground.lsn import WAL_SEGMENT_SIZE
from neon_services.protocols.catalogs import VERIFIERS_MAX
from neon_services.proxy import cancel
from neon_services.proxy import main as proxy_main
from neon_services.proxy.https import (
    api_forward,
    large_bodies,
    preauth_limit,
    sql_answers,
    sql_http,
    sql_pool,
    sql_session,
    websocket,
)
from neon_services.safekeeper import disk_guard
from neon_services.walproposer.config import MAX_SAFEKEEPERS
from tools.reference.pages import codes, filled, table

#: The limit, its value, what happens beyond it, and how to change it.
Rows = Iterator[tuple[str, str, str, str]]
_FIXED = "fixed"
#: A literal in the code; tests/unit/reference/test_pages.py checks it.
SQL_PARAMETERS = 65535


def _size(count: int) -> str:
    shift, unit = next((shift, unit) for shift, unit in ((30, "GiB"), (20, "MiB"), (10, "KiB")) if count >> shift)
    return f"{count / (1 << shift):g} {unit}"


def _time(seconds: float) -> str:
    return f"{seconds / 86400:,g} days" if seconds >= 2 * 86400 else f"{seconds:g} s"


def _objects() -> Rows:
    limits, units = Limits(), f"{settings.UNITS_MIN} to {min(settings.UNITS_MAX, Limits().max_autoscaling_limit):g}"
    yield "Projects", f"{limits.projects_limit:,}", "422 `PROJECTS_LIMIT_EXCEEDED`", "`control_plane_projects_limit`"
    branches = f"{limits.branches_limit:,}"
    yield "Branches and snapshots per project", branches, "422 `BRANCHES_LIMIT_EXCEEDED`", "`control_plane_branches_limit`"
    yield "Read-write endpoints per branch", "1", "409", _FIXED
    yield "Read replicas per branch", str(endpoints.REPLICAS_MAX), "422", _FIXED
    yield "Compute units per endpoint", units, "422", "`control_plane_max_autoscaling_limit` lowers it"
    suspend = f"{_time(settings.SUSPEND_MIN_S)} to {_time(settings.SUSPEND_MAX_S)}, or never"
    suspend += f"; default {_time(wanted.DEFAULT_SUSPEND_TIMEOUT_S)}"
    yield "Idle time before scale to zero (`suspend_timeout_seconds`)", suspend, "422", _FIXED
    retention = f"0 to {_time(projects.HISTORY_MAX_S)}; default {_time(model.DEFAULT_RETENTION_S)}"
    yield "Point-in-time restore window (`history_retention_seconds`)", retention, "422", _FIXED
    window = f"the restore window, and at least {_time(model.RECOVERY_WINDOW_S)}"
    yield "Recovery window of a deleted project", window, "Its data is deleted.", _FIXED
    window = f"the restore window, and at least {model.BRANCH_RECOVERY_WINDOW_S // 3600} hours"
    yield "Recovery window of a deleted branch", window, "Its data is deleted.", _FIXED
    histories = f"{Limits().histories_limit:,}, or ten times the limit of branches"
    yield "Histories per project: its branches, with the deleted and replaced ones", histories, "422", _FIXED
    yield "Roles that keep their passwords in a restore", f"{VERIFIERS_MAX:,}", "422", _FIXED
    yield "Users", f"{users.USERS_MAX:,}", "403 at the first sign-in", _FIXED
    yield "Groups of a user", f"{oidc.GROUPS_MAX:,}", "403 at sign-in", _FIXED
    yield "Users and groups with a role in a project", str(grants.GRANTS_MAX), "422", _FIXED
    yield "Personal API keys per user", str(keys.PERSONAL_KEYS_MAX), "422", _FIXED
    life = f"{logins.LIFE_MAX_S // 3600} hours; default {logins.LIFE_S // 3600}"
    yield "Lifetime of a personal database login", life, "422", _FIXED
    yield "Entries of a snapshot schedule", str(backup_schedule.ITEMS_MAX), "422", _FIXED
    kept = f"{_time(backup_schedule.RETENTION_MIN_S)} to {_time(backup_schedule.RETENTION_MAX_S)}"
    yield "Retention of a scheduled snapshot", f"{kept}; default {_time(backup_schedule.RETENTION_DEFAULT_S)}", "422", _FIXED
    yield "Operations kept per project", str(model.OPERATIONS_KEPT), "The oldest are dropped, and return 404.", _FIXED
    yield "Name of a project, branch, endpoint, snapshot or key", f"{catalog._NAME_MAX} characters", "422", _FIXED
    yield "Name of a role or database", f"{catalog._IDENTIFIER_MAX_BYTES} bytes", "422", _FIXED
    yield "Annotations per branch", str(settings._ANNOTATIONS_MAX), "422", _FIXED
    yield "Key plus value of an annotation", f"{settings._ANNOTATION_MAX:,} characters", "422", _FIXED
    lag = f"at least {postgres_settings._LAG_MIN_MB} MB, or -1"
    yield "`max_replication_flush_lag`, `max_replication_apply_lag`", lag, "422", _FIXED


def _requests() -> Rows:
    yield "Request body, through a proxy", _size(api_forward.MAX_BODY_BYTES), "413", _FIXED
    yield "Request body, directly to a control plane", _size(http.MAX_BODY_BYTES), "413", _FIXED
    yield "Wait for operations", _time(services.SETTLE_S), "The response lists them as `running`.", _FIXED
    yield "Proxy's wait for a read", _time(api_forward.READ_TIMEOUT_S), "It tries the next control plane, then 503.", _FIXED
    yield "Proxy's wait for a change", _time(api_forward.CHANGE_TIMEOUT_S), "502; the change may have been made.", _FIXED
    yield "Session of the console or of `neonctl`", f"{sessions.LIFETIME_S // 3600} hours", "401; log in again.", _FIXED
    yield "Sessions per API key or user", str(users.SESSIONS_MAX), "The oldest ends.", _FIXED
    yield "Audit log retention", _time(audit_log.RETENTION_S), "Events are deleted.", _FIXED
    yield "Audit events waiting for the bucket", f"{audit_log.PENDING_MAX:,}", "They go to the service's log instead.", _FIXED
    yield "Time to dump a schema", _time(agent_schema._TIMEOUT_S), "The request fails.", _FIXED
    yield "Time to compare two schemas", _time(schema._DIFF_TIMEOUT_S), "422", _FIXED


def _connections() -> Rows:
    default = proxy_main.make_parser().get_default
    endpoint, client = "53300 `Too many connections to this endpoint`", "53300 `Too many connections from this address`"
    yield "New sessions per endpoint", codes(proxy_main.ENDPOINT_RATES), endpoint, "`--endpoint-rps-limit`"
    yield "New connections per client address", codes(proxy_main.CLIENT_RATES), client, "`--client-rps-limit`"
    yield "Direct sessions per endpoint", f"{default('endpoint_max_sessions'):,}", endpoint, "`--endpoint-max-sessions`"
    pooled = f"{default('endpoint_max_pooled_sessions'):,}"
    yield "Sessions on an endpoint's `-pooler` name", pooled, endpoint, "`--endpoint-max-pooled-sessions`"
    yield "Open connections per client address", f"{proxy_main.CLIENT_CONNECTIONS:,}", client, "`--client-max-connections`"
    yield "Handshake of a client", f"`{default('handshake_timeout')}`", "The proxy disconnects.", "`--handshake-timeout`"
    yield "Cold start of an endpoint", f"`{default('wake_timeout')}`", "The client gets an error.", "`--wake-timeout`"
    rate = f"{cancel._RATE.count} in {_time(cancel._RATE.period_s)}"
    network = f"/{cancel._IPV4_GROUP_BITS} network (IPv6: /64)"
    yield (
        f"Cancel requests delivered for addresses without a session, per {network}",
        rate,
        "The proxy drops them.",
        _FIXED,
    )


def _sql() -> Rows:
    yield "`/sql` request body", _size(sql_http.MAX_REQUEST_BYTES), "413", _FIXED
    yield "`/sql` result, all statements together", _size(sql_session.MAX_ANSWER_BYTES), "507", _FIXED
    yield "The same as JSON", _size(sql_answers.MAX_JSON_BYTES), "507", _FIXED
    small, waits = _size(large_bodies.SMALL_BYTES), f"Others wait {_time(large_bodies.WAIT_S)}, then get 503 or 507."
    turns = f"{large_bodies.AT_ONCE}, and {large_bodies.AT_ONCE_PER_ENDPOINT} per endpoint"
    yield f"Requests with a body or result over {small}, per proxy", turns, waits, _FIXED
    yield "Time to receive such a result", _time(sql_http.SEND_TIMEOUT_S), "The proxy disconnects.", _FIXED
    yield "Request body outside of JSON strings", small, "400", _FIXED
    yield "`/sql` streamed result, one row", small, "The stream ends with an error.", _FIXED
    yield "Time to send the request body", _time(sql_http.BODY_TIMEOUT_S), "400", _FIXED
    yield "Parameters per statement", f"{SQL_PARAMETERS:,}", "400", _FIXED
    yield "Idle pooled sessions per endpoint", str(sql_pool.MAX_IDLE_PER_ENDPOINT), "Others close after their request.", _FIXED
    yield "Age of a pooled session", _time(sql_pool.MAX_AGE_S), "The next request logs in again.", _FIXED
    yield "WebSocket message", _size(websocket.MAX_FRAME_BYTES), "The proxy disconnects.", _FIXED
    early = f"{preauth_limit.LARGE_AT_ONCE} clients at a time may send more; the others wait."
    yield "WebSocket data before authentication", _size(preauth_limit.EARLY_BYTES), early, _FIXED


def _computes() -> Rows:
    running, elsewhere = f"1 per {_size(agent_main._ENDPOINT_BYTES)} of memory", "Endpoints start on another host, or fail to."
    yield "Running endpoints per host", running, elsewhere, "`compute_agent_max_running`"
    ports = f"{wanted.PORT_RANGE // wanted.PORTS_PER_ENDPOINT:,}"
    yield "Endpoints that ran on one host in the last hour", ports, elsewhere, _FIXED
    yield "Free disk space to start an endpoint", _size(agent._START_BYTES), elsewhere, _FIXED
    unit, capped = f"1 CPU and {_size(cgroups.UNIT_MEMORY_BYTES)}", "CPU throttling; the kernel's OOM killer."
    yield "Resources per compute unit", unit, capped, "`autoscaling_limit_max_cu` sets the units"
    yield "Log of an endpoint", f"2 files of {_size(log_files.FILE_BYTES)}", "The older file is deleted.", _FIXED
    yield "Moments of the past that a project reads at once", str(agent.PAST_MAX), "53400; retry later.", _FIXED
    empty = "They are empty after the restart."
    yield "Unlogged tables of an endpoint that scales to zero", _size(clean_stop.UNLOGGED_MAX_BYTES), "It stays awake.", _FIXED
    yield "Statistics kept over a clean stop, per file", _size(clean_stop.STATISTICS_MAX_BYTES), empty, _FIXED


def _storage() -> Rows:
    members = f"{placement.SAFEKEEPERS_PER_TIMELINE} for a new one, at most {MAX_SAFEKEEPERS}"
    yield "Safekeepers per timeline", members, "The compute does not start.", _FIXED
    refuses = "The safekeeper refuses WAL; without a quorum, commits wait."
    yield "Free disk space of a safekeeper", _size(disk_guard.FLOOR_SEGMENTS * WAL_SEGMENT_SIZE), refuses, _FIXED
    yield "Disk usage of a safekeeper", "optional", refuses, "`--max-global-disk-usage-ratio`"
    yield "WAL per timeline on a safekeeper", "optional", refuses, "`--max-timeline-disk-usage-bytes`"


def page() -> str:
    """Return limits.md, with a region for each of the functions above."""
    head = ("limit", "value", "beyond it", "to change it")
    topics = (_objects, _requests, _connections, _sql, _computes, _storage)
    return filled("limits.md", {rows.__name__.lstrip("_"): table(head, rows()) for rows in topics})
