"""The control file from which tests make a first checkpoint."""

from neon_services.ground.lsn import WAL_SEGMENT_SIZE, Lsn
from neon_services.wal.control_data import CheckPoint, ControlFile, DBState

CHECKPOINT = CheckPoint(
    redo=Lsn(0), tli=1, prev_tli=1, full_page_writes=True, wal_level=0, next_full_xid=70000, next_oid=20000, next_multi=5000,
    next_multi_offset=9000, oldest_xid=700, oldest_xid_db=1, oldest_multi=1, oldest_multi_db=1, time=0, oldest_commit_ts_xid=0,
    newest_commit_ts_xid=0, oldest_active_xid=0,
)  # fmt: skip
CONTROL = ControlFile(
    system_identifier=7_000_000_000_000_000_001, pg_control_version=1300, catalog_version_no=202209061,
    state=DBState.IN_PRODUCTION,
    time=0, checkpoint_lsn=Lsn(0), checkpoint=CHECKPOINT, unlogged_lsn=Lsn(1000), min_recovery_point=Lsn(0),
    min_recovery_point_tli=0, backup_start_point=Lsn(0), backup_end_point=Lsn(0), backup_end_required=False, wal_level=1,
    wal_log_hints=False, max_connections=100, max_worker_processes=8, max_wal_senders=10, max_prepared_xacts=0,
    max_locks_per_xact=64, track_commit_timestamp=False, max_align=8, float_format=1234567.0, blcksz=8192, relseg_size=131072,
    xlog_blcksz=8192, xlog_seg_size=WAL_SEGMENT_SIZE, name_data_len=64, index_max_keys=32, toast_max_chunk_size=1996,
    loblksize=2048, float8_by_val=True, data_checksum_version=0, default_char_signedness=None,
    mock_authentication_nonce=bytes(32),
)  # fmt: skip
