"""Constants that today's code has no use for, with the values that they had last."""

from typing import TypeVar

T = TypeVar("T")

# compute and walproposer
ATTEMPTS = 10
FIRST_CHECKPOINT_MAJORS = (15, 16, 17)
SESSION_OPTIONS = (
    "-c session_preload_libraries= -c local_preload_libraries= -c default_transaction_read_only=off -c search_path=pg_catalog"
    " -c pg_stat_statements.track=none"
)
KNOWN = {
    *("tenant_id", "timeline_id", "safekeepers", "generation", "membership", "pg_version", "system_id", "wal_seg_size"),
    *("bootstrap_lsn", "reconnect_timeout_ms", "connect_timeout_ms", "lazy_ms", "ring_mb", "safekeeper_conninfo_options"),
    *("positions_file", "term_file", "token_file"),
}

# pageserver
ASKED_S = 0.02
CHECKPOINT_BYTES = 88
COMMITTED, ABORTED = 1, 2
IMAGE_INTERVAL = 512
CLEAR_VISIBILITY_MAP_FLAGS, AUX_FILE, TRUNCATE_VISIBILITY_MAP = 1, 6, 7
TEMP_DOWNLOAD_SUFFIX = ".temp_download"

# protocols
RESPONSE_BASE = 100
STRANGER_BUFFER_BYTES = 32 * 1024

# wal
CONTROL_VERSIONS = {14: 1300, 15: 1300, 16: 1300, 17: 1700, 18: 1800}
PAGE_MAGICS = {14: 0xD10D, 15: 0xD110, 16: 0xD113, 17: 0xD116, 18: 0xD118}
MAJOR_BY_MAGIC = {magic: major for major, magic in PAGE_MAGICS.items()}
LIBRARY_MAJORS = (15, 17, 18)
TABLESPACE = 5
LOOKED_AT = (0, 1, 2, 3, 4, 6, 7, 8, 19, 21)
MASK_SIZE = 8 + 8192
XLOG_CHECKPOINT_ONLINE = 0x10
XLP_BKP_REMOVABLE = 0x0004

# pageserver.maintenance
STEPS_AT_ONCE = 2

# simulation
JUDGED_FROM = 200
REQUIRED = {"elections": 1.0, "unruly_commits": 0.95, "real": 0.35, "truncations": 0.7, "short_ways": 0.3, "crashes": 0.75}
REQUIRED |= {"kills": 0.5, "deposed": 0.5, "broken": 0.6, "migrations": 0.1, "pulls": 0.1, "pulls_given_up": 0.02}
REQUIRED |= {"removals": 0.015, "clock_jumps": 0.2, "disk_failures": 0.15, "disk_full": 0.05, "power_losses": 0.1, "torn": 0.02}
