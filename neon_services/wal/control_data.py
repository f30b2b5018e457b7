"""pg_control and the CheckPoint struct in it, as bytes and as dataclasses, on 64-bit little-endian machines.

Invariant: `ControlFile.parse(data).to_bytes() == data` for every valid file whose padding is zero, and nothing is ever
returned from a file whose CRC is wrong.
"""

import dataclasses
import enum
import struct
from dataclasses import dataclass

import crc32c

from neon_services.ground.errors import CorruptionError
from neon_services.ground.lsn import Lsn
from neon_services.ground.postgres_majors import MAJORS

CONTROL_FILE_SIZE = 8192
#: CheckPoint, which is also the main data of XLOG_CHECKPOINT_* records, by its size. The codes have C's alignment.
_CHECKPOINTS = {layout.size: layout for layout in map(struct.Struct, ("@QII?iQIIIIIIIqIII0Q", "@QII?i?QIIQIIIIqIII0Q"))}
CHECKPOINT_SIZE, WIDE_CHECKPOINT_SIZE = _CHECKPOINTS
_LOGICAL_DECODING_AT = 5  # among the fields of the wide one
_NONCE_SIZE = 32
#: The fields of pg_control in their order, with the same codes.
_CONTROL_FIELDS = dict(
    field.split(":")
    for field in """
    system_identifier:Q pg_control_version:I catalog_version_no:I state:i time:q checkpoint_lsn:Q checkpoint:{}s unlogged_lsn:Q
    min_recovery_point:Q min_recovery_point_tli:I backup_start_point:Q backup_end_point:Q backup_end_required:? wal_level:i
    wal_log_hints:? max_connections:i max_worker_processes:i max_wal_senders:i max_prepared_xacts:i max_locks_per_xact:i
    track_commit_timestamp:? max_align:I float_format:d blcksz:I relseg_size:I slru_pages_per_segment:I xlog_blcksz:I
    xlog_seg_size:I name_data_len:I index_max_keys:I toast_max_chunk_size:I loblksize:I float8_by_val:?
    data_checksum_version_init:I data_checksum_version:I default_char_signedness:? mock_authentication_nonce:32s
    """.split()  # noqa: SIM905
)
_EXTRAS = {name for major in MAJORS.values() for name in major.control_extras}
_MAJORS = {major.control_version: major for major in MAJORS.values()}
_VERSION = struct.Struct("<8xI")
_CRC = struct.Struct("<I")
_PARAMETERS = struct.Struct("<6i??")
_PARAMETER_NAMES = (
    *("max_connections", "max_worker_processes", "max_wal_senders", "max_prepared_xacts", "max_locks_per_xact"),
    *("wal_level", "wal_log_hints", "track_commit_timestamp"),
)


class DBState(enum.IntEnum):
    """pg_control's `state`."""

    STARTUP = 0
    SHUTDOWNED = 1
    SHUTDOWNED_IN_RECOVERY = 2
    SHUTDOWNING = 3
    IN_CRASH_RECOVERY = 4
    IN_ARCHIVE_RECOVERY = 5
    IN_PRODUCTION = 6


@dataclass(frozen=True, slots=True)
class CheckPoint:
    """A checkpoint. `time` is seconds since 1970; `wal_level` is 0 in majors that do not have it here."""

    redo: Lsn
    tli: int
    prev_tli: int
    full_page_writes: bool
    wal_level: int
    next_full_xid: int
    """Epoch in the high 32 bits, xid in the low ones."""
    next_oid: int
    next_multi: int
    next_multi_offset: int
    oldest_xid: int
    oldest_xid_db: int
    oldest_multi: int
    oldest_multi_db: int
    time: int
    oldest_commit_ts_xid: int
    newest_commit_ts_xid: int
    oldest_active_xid: int
    logical_decoding: bool | None = None
    """None in majors whose checkpoints do not have it."""

    @classmethod
    def parse(cls, data: bytes | memoryview) -> "CheckPoint":
        """Read the struct of any major. Raises CorruptionError when no major has one of this size."""
        if len(data) not in _CHECKPOINTS:
            raise CorruptionError(f"no CheckPoint struct has {len(data)} bytes")
        values = list(_CHECKPOINTS[len(data)].unpack(data))
        if len(data) == WIDE_CHECKPOINT_SIZE:
            values.append(values.pop(_LOGICAL_DECODING_AT))
        return cls(*values)

    def to_bytes(self) -> bytes:
        """Return the struct, with zeros as padding."""
        *values, logical_decoding = (getattr(self, field.name) for field in dataclasses.fields(self))
        if logical_decoding is None:
            return _CHECKPOINTS[CHECKPOINT_SIZE].pack(*values)
        values.insert(_LOGICAL_DECODING_AT, logical_decoding)
        return _CHECKPOINTS[WIDE_CHECKPOINT_SIZE].pack(*values)


@dataclass(frozen=True, slots=True)
class ControlFile:
    """pg_control. LSN 0 means "none". Use `dataclasses.replace` and `to_bytes` to make another."""

    system_identifier: int
    pg_control_version: int
    catalog_version_no: int
    state: int
    """A DBState number."""
    time: int
    checkpoint_lsn: Lsn
    """Where the last checkpoint record begins."""
    checkpoint: CheckPoint
    unlogged_lsn: Lsn
    min_recovery_point: Lsn
    min_recovery_point_tli: int
    backup_start_point: Lsn
    backup_end_point: Lsn
    backup_end_required: bool
    wal_level: int
    wal_log_hints: bool
    max_connections: int
    max_worker_processes: int
    max_wal_senders: int
    max_prepared_xacts: int
    max_locks_per_xact: int
    track_commit_timestamp: bool
    max_align: int
    float_format: float
    blcksz: int
    relseg_size: int
    xlog_blcksz: int
    xlog_seg_size: int
    name_data_len: int
    index_max_keys: int
    toast_max_chunk_size: int
    loblksize: int
    float8_by_val: bool
    data_checksum_version: int
    """0 when data pages have no checksums."""
    mock_authentication_nonce: bytes
    # These are None in majors that do not have them.
    default_char_signedness: bool | None = None
    slru_pages_per_segment: int | None = None
    data_checksum_version_init: int | None = None

    @classmethod
    def parse(cls, data: bytes | memoryview) -> "ControlFile":
        """Read a pg_control file (8192 bytes, or at least its used part).

        Raises CorruptionError on an unknown version, too few bytes or a wrong CRC.
        """
        try:
            names, layout = _layout(*_VERSION.unpack_from(data))
            (crc,) = _CRC.unpack_from(data, layout.size)
        except struct.error as error:
            raise CorruptionError(f"pg_control has only {len(data)} bytes") from error
        if crc32c.crc32c(bytes(data[: layout.size])) != crc:
            raise CorruptionError("pg_control has a wrong checksum: restore it from a backup or take a new basebackup")
        values = dict(zip(names, layout.unpack_from(data), strict=True))
        values["checkpoint"] = CheckPoint.parse(values["checkpoint"])
        return cls(**values)

    def with_parameters(self, change: bytes) -> "ControlFile":
        """The file after recovery has replayed an XLOG_PARAMETER_CHANGE record with this main data."""
        return dataclasses.replace(self, **dict(zip(_PARAMETER_NAMES, _PARAMETERS.unpack_from(change), strict=True)))

    def to_bytes(self) -> bytes:
        """The whole file, 8192 bytes, with its CRC. Raises CorruptionError on an unknown version."""
        names, layout = _layout(self.pg_control_version)
        values = {name: value for name in _CONTROL_FIELDS if (value := getattr(self, name)) is not None}
        values["checkpoint"] = self.checkpoint.to_bytes()
        sizes = len(values["checkpoint"]), len(self.mock_authentication_nonce)
        if list(values) != names or sizes != (_MAJORS[self.pg_control_version].checkpoint_size, _NONCE_SIZE):
            raise ValueError(f"these are not the fields of a pg_control of version {self.pg_control_version}")
        body = layout.pack(*values.values())
        return (body + _CRC.pack(crc32c.crc32c(body))).ljust(CONTROL_FILE_SIZE, b"\0")


def _layout(version: int) -> tuple[list[str], struct.Struct]:
    """Return the names and the layout of the fields before the CRC."""
    if (major := _MAJORS.get(version)) is None:
        raise CorruptionError(
            f"pg_control has version {version}: this is none of Postgres {', '.join(map(str, MAJORS))}, or the file is corrupt"
        )
    names = [name for name in _CONTROL_FIELDS if name not in _EXTRAS or name in major.control_extras]
    return names, struct.Struct(f"@{''.join(_CONTROL_FIELDS[name] for name in names).format(major.checkpoint_size)}0I")
