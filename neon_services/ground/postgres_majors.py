"""What differs between majors of Postgres wherever we read, write or run it, and with which majors that is known to work.

Invariant: each difference is one field with one value per major. Code that depends on the major asks for the field: no
comparison of version numbers is spread over the modules. To read a major's WAL is less than to run it: a compute or WAL redo
on a major counts as supported only when it has passed its tests there.
"""

from collections.abc import Collection
from dataclasses import dataclass

from neon_services.ground.errors import ConfigError


@dataclass(frozen=True, slots=True, kw_only=True)
class PostgresMajor:
    """The properties of one major version of Postgres. Sizes are in bytes."""

    wal_page_magic: int  #: XLOG_PAGE_MAGIC: each page of WAL begins with it
    control_version: int  #: PG_CONTROL_VERSION: the layout of pg_control
    control_has_char_signedness: bool  #: pg_control says whether ``char`` was signed where initdb ran
    checkpoint_has_wal_level: bool  #: CheckPoint has wal_level where there was padding, so records that change it count
    relation_map_size: int  #: the size of pg_filenode.map, where 16 made room for two more relations
    #: Its size in the WAL records of pg_xact and pg_multixact; 17 widened it, because other SLRUs need more pages.
    slru_page_number_size: int
    prepared_xid_size: int  #: its size in the names in pg_twophase, at two digits a byte; from 17 on, those include the epoch
    dropped_statistics_size: int  #: the size of an item in commit records; 18 widened the IDs of statistics objects
    has_wal_summaries: bool  #: the server expects a directory pg_wal/summaries
    membership_has_oid: bool  #: rows of pg_auth_members begin with an oid of their own
    class_has_all_frozen: bool  #: rows of pg_class have the column relallfrozen
    has_transaction_timeout: bool  #: the settings transaction_timeout and event_triggers exist
    origins_setting: str  #: the setting that limits replication origins
    initdb_enables_checksums: bool  #: unless told not to; pages made by WAL redo have none
    redo_is_verified: bool  #: every page after every record was as the server itself has it
    compute_is_verified: bool  #: Postgres's own regression tests pass on a compute


MAJORS = {
    15: PostgresMajor(
        wal_page_magic=0xD110,
        control_version=1300,
        control_has_char_signedness=False,
        checkpoint_has_wal_level=False,
        relation_map_size=512,
        slru_page_number_size=4,
        prepared_xid_size=4,
        dropped_statistics_size=12,
        has_wal_summaries=False,
        membership_has_oid=False,
        class_has_all_frozen=False,
        has_transaction_timeout=False,
        origins_setting="max_replication_slots",
        initdb_enables_checksums=False,
        redo_is_verified=True,
        compute_is_verified=True,
    ),
    16: PostgresMajor(
        wal_page_magic=0xD113,
        control_version=1300,
        control_has_char_signedness=False,
        checkpoint_has_wal_level=False,
        relation_map_size=524,
        slru_page_number_size=4,
        prepared_xid_size=4,
        dropped_statistics_size=12,
        has_wal_summaries=False,
        membership_has_oid=True,
        class_has_all_frozen=False,
        has_transaction_timeout=False,
        origins_setting="max_replication_slots",
        initdb_enables_checksums=False,
        redo_is_verified=True,
        compute_is_verified=True,
    ),
    17: PostgresMajor(
        wal_page_magic=0xD116,
        control_version=1700,
        control_has_char_signedness=False,
        checkpoint_has_wal_level=True,
        relation_map_size=524,
        slru_page_number_size=8,
        prepared_xid_size=8,
        dropped_statistics_size=12,
        has_wal_summaries=True,
        membership_has_oid=True,
        class_has_all_frozen=False,
        has_transaction_timeout=True,
        origins_setting="max_replication_slots",
        initdb_enables_checksums=False,
        redo_is_verified=True,
        compute_is_verified=True,
    ),
    18: PostgresMajor(
        wal_page_magic=0xD118,
        control_version=1800,
        control_has_char_signedness=True,
        checkpoint_has_wal_level=True,
        relation_map_size=524,
        slru_page_number_size=8,
        prepared_xid_size=8,
        dropped_statistics_size=16,
        has_wal_summaries=True,
        membership_has_oid=True,
        class_has_all_frozen=True,
        has_transaction_timeout=True,
        origins_setting="max_active_replication_origins",
        initdb_enables_checksums=True,
        redo_is_verified=True,
        compute_is_verified=True,
    ),
}
#: The newest major that has passed its tests on a final release. New clusters are offered this one.
NEWEST_RELEASED = 18
REDO_MAJORS = tuple(number for number, major in MAJORS.items() if major.redo_is_verified)
COMPUTE_MAJORS = tuple(number for number, major in MAJORS.items() if major.compute_is_verified)


def postgres_major(number: int, purpose: str = "WAL", supported: Collection[int] = tuple(MAJORS)) -> PostgresMajor:
    """Return the properties of a major version.

    Raises ConfigError, which names the supported versions, if it is not among them.
    """
    if number not in supported:
        *others, last = map(str, supported)
        raise ConfigError(f"Postgres {number} is not supported for {purpose}: only {', '.join(others)} and {last} are")
    return MAJORS[number]
