"""What differs between majors of Postgres wherever Python code reads, writes or runs it. postgres_ext/majors.h is for C.

Invariant: each difference is one field with one value per major. Code that depends on the major asks for the field: no
comparison of version numbers is spread over the modules.
"""

from dataclasses import dataclass, replace

from neon_services.ground.errors import ConfigError


@dataclass(frozen=True, slots=True, kw_only=True)
class PostgresMajor:
    """The properties of one major version of Postgres, by default those of the oldest. Sizes are in bytes."""

    wal_page_magic: int = 0xD110  #: XLOG_PAGE_MAGIC: each page of WAL begins with it
    wal_overwrite_flag: int = 0x0008  #: XLP_FIRST_IS_OVERWRITE_CONTRECORD
    control_version: int = 1300  #: PG_CONTROL_VERSION: the layout of pg_control
    control_extras: tuple[str, ...] = ()  #: the fields of ``ControlFile`` that not every major has
    checkpoint_size: int = 88  #: the larger CheckPoint has a wide multixact offset, and says whether logical decoding is on
    checkpoint_has_wal_level: bool = False  #: CheckPoint has wal_level where there was padding, so records that change it count
    relation_map_size: int = 512  #: the size of pg_filenode.map
    slru_page_number_size: int = 4  #: in the WAL records of pg_xact and pg_multixact
    multixact_offset_size: int = 4  #: wide offsets do not wrap around, and the files of their members have long names
    prepared_xid_size: int = 4  #: its size in the names in pg_twophase, at two digits a byte; the wide one includes the epoch
    dropped_statistics_size: int = 12  #: the size of an item in commit records
    has_wal_summaries: bool = False  #: the server expects a directory pg_wal/summaries
    membership_has_oid: bool = False  #: rows of pg_auth_members begin with an oid of their own
    class_has_all_frozen: bool = False  #: rows of pg_class have the column relallfrozen
    roles_need_admin_option: bool = False  #: CREATEROLE reaches only the roles that it administers, and grantors count
    has_transaction_timeout: bool = False  #: the settings transaction_timeout and event_triggers exist
    decodes_on_demand: bool = False  #: a logical slot needs no ``wal_level = logical``
    origins_setting: str = "max_replication_slots"  #: the setting that limits replication origins
    locks_per_transaction: int = 64  #: the default of max_locks_per_transaction
    initdb_enables_checksums: bool = False  #: unless told not to; pages made by WAL redo have none
    #: In the file of pg_stat_statements: the size of the header, that of a pgssEntry, and the offset of its query_len.
    statement_file: tuple[int, int, int] = (12, 360, 344)
    refused_settings: str = "^$"  #: a regular expression for each ``name=value`` that only older majors accept


MAJORS = {15: PostgresMajor()}
MAJORS[16] = replace(
    MAJORS[15], wal_page_magic=0xD113, relation_map_size=524, membership_has_oid=True, roles_need_admin_option=True
)
MAJORS[17] = replace(
    MAJORS[16],
    wal_page_magic=0xD116,
    control_version=1700,
    checkpoint_has_wal_level=True,
    slru_page_number_size=8,
    prepared_xid_size=8,
    has_wal_summaries=True,
    has_transaction_timeout=True,
    statement_file=(12, 408, 376),
)
MAJORS[18] = replace(
    MAJORS[17],
    wal_page_magic=0xD118,
    control_version=1800,
    control_extras=("default_char_signedness",),
    dropped_statistics_size=16,
    class_has_all_frozen=True,
    origins_setting="max_active_replication_origins",
    initdb_enables_checksums=True,
    statement_file=(12, 432, 400),
)
MAJORS[19] = replace(
    MAJORS[18],
    wal_page_magic=0xD122,
    wal_overwrite_flag=0x0004,
    control_version=1905,
    control_extras=("default_char_signedness", "slru_pages_per_segment", "data_checksum_version_init"),
    checkpoint_size=96,
    multixact_offset_size=8,
    decodes_on_demand=True,
    locks_per_transaction=128,
    statement_file=(16, 448, 416),
    refused_settings="^escape_string_warning=|^standard_conforming_strings=(of|f|n|0)",
)
#: The newest major that has passed its tests on a final release. New clusters are offered this one.
NEWEST_RELEASED = 18


def postgres_major(number: int) -> PostgresMajor:
    """Return the properties of a major version. Raises ConfigError, which names the supported versions."""
    if number not in MAJORS:
        raise ConfigError(f"Postgres {number} is not supported: only {min(MAJORS)} to {max(MAJORS)} are")
    return MAJORS[number]
