"""Settings of endpoints as clients send them, checked.

Invariant: whoever has a key for one project gets no further than its data. Many settings of Postgres name a command, a library
or a file, and whoever runs programs on a compute host can keep the endpoints of others from working. So what is not known to be
harmless is refused: a superuser, whom only an unlimited key makes, sets it by ALTER SYSTEM.
"""

import re
from fnmatch import fnmatchcase
from typing import Annotated, Any

import msgspec

from neon_services.control_plane.state.model import Endpoint, Preload, Project, Refused
from neon_services.ground.validation import about

_HARMLESS = """
application_name array_nulls auto_explain.* autovacuum* backend_flush_after backslash_quote bgwriter_* bytea_output
check_function_bodies checkpoint_* client_connection_check_interval client_encoding client_min_messages commit_delay
commit_siblings compute_query_id constraint_exclusion cpu_* cursor_tuple_fraction datestyle deadlock_timeout default_*
cron.database_name cron.log_run cron.log_statement cron.max_running_jobs cron.timezone pg_prewarm.*
effective_* enable_* escape_string_warning extra_float_digits from_collapse_limit geqo* gin_* hash_mem_multiplier
hot_standby_feedback huge_pages idle_* intervalstyle jit jit_*above_cost join_collapse_limit lc_monetary lc_numeric lc_time
lock_timeout log_autovacuum_min_duration log_checkpoints log_connections log_disconnections log_duration log_error_verbosity
log_lock_waits log_min_* log_parameter_max_length* log_*sample_rate log_statement log_temp_files logical_decoding_work_mem
maintenance_* max_connections max_locks_per_transaction max_logical_replication_workers max_parallel_* max_pred_locks_per_*
max_prepared_transactions max_replication_*_lag max_replication_slots max_slot_wal_keep_size max_stack_depth
max_standby_streaming_delay max_sync_workers_per_subscription max_wal_senders max_wal_size max_worker_processes min_parallel_*
min_wal_size parallel_* password_encryption pg_stat_statements.* plan_cache_mode quote_all_identifiers random_page_cost
recursive_worktable_factor row_security search_path seq_page_cost shared_buffers standard_conforming_strings statement_timeout
stats_fetch_consistency synchronize_seqscans synchronous_commit tcp_* temp_buffers temp_file_limit timezone track_*
transaction_timeout transform_null_equals vacuum_* wal_buffers wal_compression wal_keep_size wal_level wal_sender_timeout
wal_skip_threshold wal_writer_* work_mem xmlbinary xmloption io_combine_limit max_active_replication_origins
"""
_NEVER, _DEFAULT, _SUSPEND_MIN_S, _SUSPEND_MAX_S = -1, 0, 60, 604800
UNITS_MIN, _UNITS_MAX = 0.25, 56
_ANNOTATIONS_MAX, _ANNOTATION_MAX = 50, 2048

MaximumUnits = Annotated[float, about("CPU and memory limit, in compute units. Defaults to 1.")]
MinimumUnits = Annotated[
    float, about("Guaranteed CPU and memory, in compute units. Nothing is reserved until set; 0 removes it.")
]
IdleTime = Annotated[int, about("Idle time before scale to zero. 0 means the default, and -1 never.")]


class PreloadWish(msgspec.Struct):
    """The libraries that Postgres is to load at its start."""

    use_defaults: Annotated[bool, about("Also preload the default libraries.")] = True
    enabled_libraries: list[str] = []


class PgSettings(msgspec.Struct):
    """The settings of a wish for an endpoint that concern Postgres."""

    pg_settings: Annotated[dict[str, str | int | float | bool] | None, about("By name. Replaced as a whole.")] = None
    preload_libraries: Annotated[PreloadWish | None, about("Used instead of the project's.")] = None
    pgbouncer_settings: Annotated[dict[str, Any] | None, about("Must be empty.")] = None


class EndpointSettings(msgspec.Struct):
    """What can be set when an endpoint is made or changed, and as a project's default."""

    autoscaling_limit_min_cu: MinimumUnits | None = None
    autoscaling_limit_max_cu: MaximumUnits | None = None
    suspend_timeout_seconds: IdleTime | None = None
    settings: PgSettings | None = None
    pg_settings: Annotated[dict[str, str | int | float | bool] | None, about("Used if settings has none.")] = None
    pgbouncer_settings: Annotated[dict[str, Any] | None, about("Must be empty.")] = None


def apply_settings(endpoint: Endpoint, wish: EndpointSettings) -> None:
    """Change an endpoint in a draft. Raises Refused."""
    low, high = wish.autoscaling_limit_min_cu, wish.autoscaling_limit_max_cu
    for units in (low or None, high):  # a minimum of 0 is none
        if units is not None and not UNITS_MIN <= units <= _UNITS_MAX:
            raise Refused(
                422, f"compute units must be from {UNITS_MIN} to {_UNITS_MAX}, not {units:g}; a minimum may also be 0"
            )
    if high is not None or low is not None:
        endpoint.compute_units = high if high is not None else max(low or 0, endpoint.compute_units)
        if low is None:
            endpoint.compute_units_min = min(endpoint.compute_units, endpoint.compute_units_min)
        else:
            endpoint.compute_units_min, endpoint.reserves = low or UNITS_MIN, low > 0
        if endpoint.compute_units_min > endpoint.compute_units:
            raise Refused(422, "autoscaling_limit_min_cu is above autoscaling_limit_max_cu")
    timeout = wish.suspend_timeout_seconds
    if timeout is not None:
        if timeout not in (_NEVER, _DEFAULT) and not _SUSPEND_MIN_S <= timeout <= _SUSPEND_MAX_S:
            raise Refused(
                422, f"suspend_timeout_seconds must be -1 (never), 0 (the default), or from 60 to 604800, not {timeout}"
            )
        endpoint.suspend_timeout_s = timeout
    inner = wish.settings or PgSettings()
    if wish.pgbouncer_settings or inner.pgbouncer_settings:
        raise Refused(422, "the settings of the pooler cannot be changed: omit pgbouncer_settings")
    if inner.preload_libraries is not None:
        endpoint.preload = preload_of(inner.preload_libraries)
    given = wish.pg_settings if inner.pg_settings is None else inner.pg_settings
    if given is not None:
        if bad := next((name for name in given if not _is_harmless(name)), None):
            raise Refused(
                422, f"pg_settings: {bad!r} cannot be set here: a superuser of the branch can, by ALTER SYSTEM and a restart"
            )
        endpoint.pg_settings = {name: _text(value) for name, value in given.items()}


def preload_of(wish: PreloadWish) -> Preload:
    """Raises Refused. Whether the libraries are available is checked with all settings (postgres_settings.py)."""
    if bad := next((name for name in wish.enabled_libraries if not re.fullmatch(r"[\w-]{1,63}", name, re.ASCII)), None):
        raise Refused(422, f"preload_libraries: {bad[:80]!r} is not the name of a library")
    return Preload(wish.use_defaults, list(dict.fromkeys(wish.enabled_libraries)))


def check_annotations(annotations: dict[str, str] | None) -> dict[str, str]:
    """Raises Refused."""
    annotations = annotations or {}
    if len(annotations) > _ANNOTATIONS_MAX or any(
        len(name) + len(value) > _ANNOTATION_MAX for name, value in annotations.items()
    ):
        raise Refused(422, f"a branch may have {_ANNOTATIONS_MAX} annotations of {_ANNOTATION_MAX} characters each")
    return annotations


def defaults_of(project: Project) -> EndpointSettings:
    """What new endpoints of a project begin with."""
    return msgspec.convert(project.endpoint_defaults, EndpointSettings)


def _is_harmless(name: str) -> bool:
    known = any(fnmatchcase(name.lower(), pattern) for pattern in _HARMLESS.split())
    return known and name.isascii() and name.replace(".", "_").isidentifier()


def _text(value: str | int | float | bool) -> str:
    return ("on" if value else "off") if isinstance(value, bool) else str(value)


def without_nulls(value: Any) -> Any:
    """JSON as the log can keep it: a member that is null is one that is not there."""
    if isinstance(value, dict):
        return {name: without_nulls(inner) for name, inner in value.items() if inner is not None}
    return value
