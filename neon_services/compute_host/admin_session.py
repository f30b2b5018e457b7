"""The options of the superuser sessions that our services open in a compute.

Options of a connection outrank postgresql.conf, ALTER SYSTEM, ALTER DATABASE and ALTER ROLE, so nothing that a user has set
can break these sessions or make them call a user's code.
"""

from neon_services.ground.postgres_majors import MAJORS

_SETTINGS = {
    # whose code runs
    "role": "none",
    "search_path": "pg_catalog,pg_temp",
    "session_preload_libraries": "",
    "local_preload_libraries": "",
    "session_replication_role": "replica",  # no triggers and event triggers
    # whether statements run
    "default_transaction_read_only": "off",
    "default_transaction_isolation": r"read\ committed",
    "statement_timeout": "0",
    "lock_timeout": "10s",  # new connections wait for a change, and a user's open transaction must not hold them for long
    "idle_in_transaction_session_timeout": "0",
    "idle_session_timeout": "0",
    "exit_on_error": "off",
    "temp_file_limit": "-1",
    "max_parallel_workers_per_gather": "0",
    "jit": "off",
    "default_table_access_method": "heap",
    "default_tablespace": "",
    "synchronous_commit": "on",
    # what text means
    "standard_conforming_strings": "on",
    "datestyle": "ISO",
    "timezone": "UTC",
    "client_min_messages": "error",
    # who sees the verifiers in statements
    "track_activities": "off",
    "pg_stat_statements.track": "none",
    "pgaudit.log": "none",
    "log_statement": "none",
    "log_min_duration_statement": "-1",
    "log_min_error_statement": "panic",
}
_SETTINGS_FROM_17 = {"transaction_timeout": "0", "event_triggers": "off"}


def session_options(pg_major: int) -> str:
    """Return the value of libpq's ``options``. For an unknown major it has only the settings that every major accepts."""
    newer = pg_major in MAJORS and MAJORS[pg_major].has_transaction_timeout
    return " ".join(f"-c {name}={value}" for name, value in (_SETTINGS | (_SETTINGS_FROM_17 if newer else {})).items())
