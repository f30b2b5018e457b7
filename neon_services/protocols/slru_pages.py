"""How Postgres lays transaction status, commit timestamps and multixacts out on pages of SLRUs."""

from neon_services.ground.postgres_majors import postgres_major
from neon_services.protocols.page_keys import PAGE_SIZE

#: By the number of each kind in keys and in the page protocol.
SLRU_DIRECTORIES = ("pg_xact", "pg_multixact/members", "pg_multixact/offsets", "pg_commit_ts")
SLRU_PAGES_PER_SEGMENT = 32
CLOG_XIDS_PER_PAGE = PAGE_SIZE * 4  #: two bits each
XID_COMMITTED, XID_ABORTED = 1, 2  #: the values of a transaction's status bits
COMMIT_TS_ENTRY_SIZE = 10  #: the time (i64 microseconds) and the replication origin (u16)
COMMIT_TS_XIDS_PER_PAGE = PAGE_SIZE // COMMIT_TS_ENTRY_SIZE
MULTIXACT_MEMBERS_PER_GROUP, MULTIXACT_GROUP_SIZE = 4, 20  #: a group is a status byte and then an xid for each member
MULTIXACT_MEMBERS_PER_PAGE = PAGE_SIZE // MULTIXACT_GROUP_SIZE * MULTIXACT_MEMBERS_PER_GROUP

#: A compute that sends this startup parameter fetches old segments when it needs them: those of pg_xact, or with the value
#: ``ALL_SLRUS`` those of every SLRU. Its basebackup then has, in their place, a member of this name with a little-endian u32
#: for each: the kind times ``LAZY_KIND_FACTOR`` plus the segment. An older pageserver ignores the value, or the parameter.
LAZY_XACT = "neon.lazy_xact"
ALL_SLRUS = "all"
LAZY_KIND_FACTOR = 1 << 24


def multixact_offsets_per_page(major: int) -> int:
    return PAGE_SIZE // postgres_major(major).multixact_offset_size


def last_multixact_offset(major: int) -> int:
    """Return the offset after which the members of multixacts wrap around. It is also their mask."""
    return (1 << 8 * postgres_major(major).multixact_offset_size) - 1


def segment_path(directory: str, segment: int, major: int) -> str:
    """Return the file of an SLRU's segment, relative to the data directory."""
    is_long = directory == "pg_multixact/members" and postgres_major(major).multixact_offset_size == 8
    return f"{directory}/{segment:0{15 if is_long else 4}X}"
