"""The values that the API accepts. Preflight loads this file by its path, so it imports only the standard library."""

import ipaddress
from fnmatch import fnmatchcase

SUSPEND_MIN_S, SUSPEND_MAX_S = 60, 604800
SUSPEND_SPECIAL = -1, 0  #: never, and the default
UNITS_MIN, UNITS_MAX = 0.25, 56
HISTORY_MAX_S = 3660 * 86400
#: Settings of Postgres that name no command, library or file.
HARMLESS = """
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
log_autoanalyze_min_duration log_lock_failures min_eager_agg_group_size
neon.ddl_lock_timeout neon.hot_pages_interval neon.log_strings neon.prefetch neon.verify_interval
neon_collations.rebuild_indexes
hll.force_groupagg hnsw.* hypopg.* icu_ext.*_format icu_ext.locale ivfflat.* roaringbitmap.output_format rum.array_similarity_*
pgaudit.log pgaudit.log_catalog pgaudit.log_client pgaudit.log_level pgaudit.log_parameter pgaudit.log_parameter_max_size
pgaudit.log_relation pgaudit.log_rows pgaudit.log_statement pgaudit.log_statement_once pgaudit.role pg_partman_bgw.role
pg_hint_plan.debug_print pg_hint_plan.enable_hint pg_hint_plan.message_level pg_hint_plan.parse_messages
pg_partman_bgw.analyze pg_partman_bgw.dbname pg_partman_bgw.interval pg_partman_bgw.jobmon pg_partman_bgw.maintenance_wait
timescaledb.enable_* timescaledb.max_*
"""


def is_harmless(name: str) -> bool:
    """Return whether a project's owner may change this setting."""
    known = any(fnmatchcase(name.lower(), pattern) for pattern in HARMLESS.split())
    return known and name.isascii() and name.replace(".", "_").isidentifier()


def check_network(text: str) -> None:
    """Raise ValueError unless an entry of an IP allow list is an address, a network or a range."""
    first, _, last = text.partition("-")
    if not last:
        ipaddress.ip_network(text, strict=False)
        return
    low, high = ipaddress.ip_address(first), ipaddress.ip_address(last)
    if low.version != high.version:
        raise ValueError(f"the range {text} mixes IPv4 and IPv6")
    if int(low) > int(high):
        raise ValueError(f"the range {text} ends before it begins")
