"""Following a Postgres outside the cluster, the *source*: what control plane, follower and pageserver tell each other.

A control plane repeats its ``Order`` every second, and gets a ``Report``. The first copy of a physical follower is the page
service's command ``follow TENANT TIMELINE MAJOR``, in COPY BOTH mode. Each message is a path, a zero byte and the next piece of
that file. ``ORIGIN_FILE`` comes first and, with the backup's end, last; the answer says that the timeline is in the bucket.

With the further word ``resume`` the pageserver first sends what it has of an unfinished copy. If the follower then repeats that
copy's origin, it omits those bytes; any other origin begins a new copy.
"""

import ipaddress
import re
from typing import Annotated, Literal

import msgspec
from msgspec import Meta, Struct

from neon_services.ground.validation import about
from neon_services.protocols.major_upgrade import STORED_FILE

ORIGIN_FILE = "neon.origin"
#: An aux file that marks the data of a source. Its branches inherit it.
FOLLOWED = "neon.followed"
#: If such data lack cloud_admin, this file in their basebackup names a superuser of the source.
SUPERUSER_FILE = "neon.superuser"
#: What the first copy stores. The source's configuration files and keys go no further than the follower.
COPIED_FILE = re.compile(f"{STORED_FILE.pattern}|pg_twophase/[0-9A-F]{{8,16}}|pg_commit_ts/[0-9A-F]{{1,5}}")
RELATION_FILE = re.compile(r"(global|base/[0-9]+)/[0-9][^/]*")
#: Superusers whose names need no escapes in pg_hba.conf or in a script.
PLAIN_ROLE = "[A-Za-z0-9_][A-Za-z0-9_.@-]*"
SUBSCRIPTION = "neon_follow"  #: the name of a logical follower's subscription
SCRATCH_DATABASE = "neon_follow_scratch"  #: the name that a database has while it replaces another
#: Settings that the data need, or that change what queries return. So do those of extensions and applications.
SOURCE_SETTINGS = [
    *("max_prepared_transactions", "max_locks_per_transaction", "track_commit_timestamp"),
    *("timezone", "datestyle", "intervalstyle", "default_text_search_config", "lc_monetary", "lc_numeric", "lc_time"),
    *("search_path", "default_transaction_isolation", "default_transaction_deferrable", "session_replication_role"),
    *("standard_conforming_strings", "backslash_quote", "array_nulls", "transform_null_equals", "timezone_abbreviations"),
    *("bytea_output", "extra_float_digits", "xmlbinary", "xmloption", "client_encoding", "quote_all_identifiers"),
    *("row_security", "lo_compat_privileges", "createrole_self_grant", "restrict_nonsystem_relation_kind"),
    *("gin_fuzzy_search_limit", "synchronize_seqscans", "check_function_bodies", "cron.timezone"),
    *("statement_timeout", "lock_timeout", "idle_in_transaction_session_timeout"),
    *("default_toast_compression", "default_table_access_method", "event_triggers", "cron.database_name"),
]
#: These prefixes configure our own library, the logs or a managed service, and not the queries.
_OF_OPERATION = (
    "neon.",
    "neon_collations.",
    "auto_explain.",
    "pg_stat_statements.",
    "cron.",
    "rds.",
    "cloudsql.",
    "azure.",
)
#: What lets a role without superuser rights read the source's configuration.
SOURCE_GRANT = (
    "GRANT SELECT ON pg_hba_file_rules, pg_file_settings TO ROLE; "
    "GRANT EXECUTE ON FUNCTION pg_hba_file_rules, pg_show_all_file_settings TO ROLE"
)
DIFFERENT_MAX = 100  #: tables that a report names
REPORT_BYTES_MAX = 1 << 20
TEXT_MAX = 1000

#: The source's WAL timelines, oldest first, each with the LSN at which it begins.
History = list[tuple[int, int]]
SslMode = Literal["disable", "allow", "prefer", "require", "verify-ca", "verify-full"]
State = Literal["starting", "copying", "following", "waiting", "stopped", "ended"]
_Word = Annotated[str, Meta(max_length=1000, pattern=r"\A[^\x00\n]*\Z")]
_Text = Annotated[str, Meta(max_length=TEXT_MAX)]
_Amount = Annotated[int, Meta(ge=0)]


def default_sslmode(hosts: str) -> SslMode:
    """Return the sslmode for an operator who has chosen none: ``require``, unless all hosts are local.

    Without TLS, the network could read the password and the data.
    """

    def is_local(host: str) -> bool:
        try:
            return ipaddress.ip_address(host).is_loopback
        except ValueError:
            return host == "localhost" or host.startswith("/")

    return "prefer" if all(is_local(host.strip()) for host in hosts.split(",")) else "require"


def changes_answers(setting: str) -> bool:
    """Whether a copy of a server must have this setting of it. The name is in lower case."""
    return setting in SOURCE_SETTINGS or ("." in setting and not setting.startswith(_OF_OPERATION))


def name_pattern(names: list[str]) -> str:
    """A regular expression, also for Postgres, for names in which * stands for any text."""
    return "^({})$".format("|".join(re.escape(name).replace(r"\*", ".*") for name in names))


class Login(Struct, frozen=True, omit_defaults=True):
    """The connection settings of the source."""

    host: Annotated[_Word, about("A name or an address, or several separated by commas, as in libpq.")]
    port: Annotated[int | _Word, about("One port, or one for each host.")] = 5432
    user: Annotated[_Word, about("A role with REPLICATION.")] = "postgres"
    password: _Word = ""
    dbname: Annotated[_Word, about("The database to log in to, and for logical replication the one to copy.")] = ""
    sslmode: SslMode = "prefer"  #: the log omits this value, so it stays the default here
    sslrootcert: Annotated[str, Meta(max_length=1 << 19), about("PEM certificates to trust, or the word system.")] = ""

    def addresses(self) -> list[tuple[str, int]]:
        """Return the distinct (host, port) pairs. Raises ValueError if a host or port is invalid."""
        hosts, ports = ([word.strip() for word in str(text).split(",")] for text in (self.host, self.port))
        # A socket directory would log in as a system user of the compute host.
        if bad := [host for host in hosts if not re.fullmatch(r"[\w.:%-]+", host, re.ASCII)]:
            raise ValueError(f"host: {bad[0][:20]!r} is neither a name nor an address")
        if len(ports) not in (1, len(hosts)) or not all(re.fullmatch("[0-9]{1,5}", p) and 0 < int(p) < 65536 for p in ports):
            raise ValueError("port: give one port number, or one for each host")
        return list(dict.fromkeys(zip(hosts, map(int, ports * (len(hosts) // len(ports))), strict=True)))


class Exclusions(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The objects that logical replication leaves out. Names have no quotes, and * stands for any text."""

    schemas: list[_Word] = []
    tables: Annotated[list[_Word], about("Each as SCHEMA.TABLE. Also views and sequences.")] = []
    extensions: list[_Word] = []
    of_provider: Annotated[bool, about("Also what belongs to a known managed service.")] = True


class Consent(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The exceptions that the operator accepts for a copy of a source."""

    allow_login: Annotated[list[_Word], about("Roles that keep their passwords whatever pg_hba.conf says.")] = []
    discard_unlogged: Annotated[
        list[_Word], about("Unlogged tables whose rows may stay behind, each as DATABASE.SCHEMA.TABLE. * stands for any text.")
    ] = []
    rebuild_indexes: Annotated[bool, about("Rebuild the indexes whose collation has another version here.")] = False
    drop_library: Annotated[list[_Word], about("Libraries that the source preloads, and the project need not.")] = []
    start_jobs: Annotated[bool, about("A cutover may start pg_cron's jobs although the source may still run them.")] = False
    drop_mapping_options: Annotated[bool, about("A logical cutover may lose the options of unreadable user mappings.")] = False


class Logins(Struct, frozen=True):
    """The source's roles with LOGIN, by whether its pg_hba.conf admits them over the network with a password."""

    admitted: list[_Word]
    barred: list[_Word]
    #: Barred only because the file cannot be read, and probably an application's: neither superusers nor the follower's role.
    undecided: list[_Word]
    is_read: bool


class Collation(Struct, frozen=True):
    """A collation that the source uses."""

    name: str
    provider: str
    locale: str
    version: str


class Survey(Struct, frozen=True):
    """The findings in a source's databases that need the operator's consent."""

    unlogged: list[_Word] = []
    mismatches: list[_Text] = []  #: collations that have another version on the compute hosts
    libraries: list[_Word] = []  #: the libraries that a followed source preloads now
    jobs: list[_Word] = []  #: the pg_cron jobs that a logical source goes on running after a cutover
    jobs_elsewhere: list[_Word] = []  #: a logical source's jobs that name another server
    mappings: list[_Word] = []  #: the user mappings whose options a logical follower cannot read


class Verify(Struct, frozen=True, forbid_unknown_fields=True):
    """A request to compare the rows of a logical follower with the source's."""

    max_rate_mb: Annotated[int, Meta(ge=0, le=1024), about("MiB a second that each side reads. 0 is no limit.")] = 0
    only_new: Annotated[bool, about("Skip the tables whose last comparison still holds.")] = False
    recopy: Annotated[bool, about("If tables have failed the last one, make a fresh copy instead. Implies only_new.")] = False


class Comparison(Struct):
    """The state of the comparison of all tables' rows with the source's."""

    state: Annotated[
        Literal["none", "running", "passed", "different", "failed"], about("DDL makes a passed comparison none again.")
    ] = "none"
    compared_bytes: _Amount = 0
    total_bytes: Annotated[_Amount, about("An estimate.")] = 0
    different: Annotated[list[_Text], about("The first 100 tables that differ.")] = []
    message: Annotated[_Text, about("Why it has failed.")] = ""
    finished_at: Annotated[float, about("In seconds since 1970, or 0.")] = 0


class Origin(Struct, frozen=True):
    """The LSN at which the first copy begins, and the LSN from which the WAL has made it consistent."""

    start_lsn: int
    history: History
    consistent_lsn: int = 0
    #: Changes when the files of the source may no longer fit those that are copied. Empty: the copy cannot be resumed.
    server: str = ""
    total_bytes: int = 0
    begun_at: float = 0  #: two backups of a standby can have the same start LSN


class SourceState(Struct, frozen=True):
    """The last point at which a logical follower's unreplicated data fitted its rows."""

    lsn: _Amount  #: the LSN in the follower's timeline
    time: float  #: the state has all that the source had committed by this time, in seconds since 1970
    is_held: bool = False  #: the timeline still has that state


class Order(Struct, frozen=True):
    """The task that a follower carries out until it gets another order."""

    task: Literal["inspect", "collate", "copy", "stream", "subscribe", "release"]
    login: Login
    slot: str  #: the slot's name, which a logical follower's publication also has
    is_logical: bool = False
    system_id: str = ""
    history: History = []  #: no WAL of another history is taken
    start_lsn: int = 0  #: the LSN at which the timeline begins
    max_rate_mb: int = 0
    subscriber_id: int = 0  #: the system identifier of a logical follower
    attempt: int = 0  #: a higher number makes a follower that has stopped begin again
    is_copied: bool = False  #: the control plane knows that the first copy is complete; for an inspection: only check the login
    exclusions: Exclusions = Exclusions()
    timeline: str = ""  #: the timeline on which a logical follower subscribes
    former_roles: dict[str, str] | None = None  #: a fresh copy gets ``Report.roles`` of the outdated copy here
    collations: list[Collation] = []  #: the task ``collate`` compares the versions of these, and needs no source


class Request(Struct, frozen=True):
    """The body of ``POST .../follow``, besides the compute's configuration."""

    order: Order
    version: int = 0  #: the version of the control log; the follower ignores an older order
    #: sync: wait for what the source has now. check: what would stop a cutover. cutover: wait for the end of its writes.
    question: Literal["", "sync", "check", "cutover"] = ""
    verify: Verify | None = None


class Facts(Struct, frozen=True):
    """The results of an inspection of the source."""

    pg_version: int
    database: _Word
    locales: list[_Word]
    settings: dict[_Word, str]
    system_id: _Word = ""
    owners: list[_Word] = []  #: the source's roles that are named like the owner of a project
    exclusions: Exclusions | None = None  #: the order's, and the provider's
    libraries: list[_Word] = []  #: the libraries that the source preloads and the copy needs


class Report(Struct, omit_defaults=True):
    """A follower's status report. The follower runs in a sandbox, so the fields have limits."""

    state: State = "starting"
    message: _Text = ""  #: why it waits or has stopped
    is_final: bool = False  #: the follower has stopped, and only another source could help
    host: _Word = ""
    copied_bytes: _Amount = 0
    total_bytes: _Amount = 0
    lsn: _Amount = 0  #: the source's WAL is committed here up to there
    lag_bytes: _Amount = 0
    lag_s: float = 0
    slot_bytes: _Amount = 0
    complete_s: float | None = None  #: the follower has all that the source had committed this many seconds ago
    new_history: History = []  #: the follower waits for the control plane to record this history
    subscriber_id: _Amount = 0  #: the follower waits for the control plane to record this ID before it subscribes
    obstacle: _Text = ""  #: the answer to a question; empty: none
    warnings: list[_Text] = []
    facts: Facts | None = None
    comparison: Comparison | None = None  #: None from a physical follower
    settings: dict[_Word, str] | None = None  #: the source's, when it last answered
    logins: Logins | None = None  #: a physical source's logins, when it last answered
    survey: Survey | None = None
    timeline: _Word = ""  #: the timeline of a logical follower's order, to which the fields below refer
    verified_lsn: _Amount = 0  #: up to this LSN, the timeline's rows fit its schema, and so are a state of the source
    outdated: _Text = ""  #: why it needs a fresh copy
    roles: dict[_Word, _Word] = {}  #: the source's that are here, by their OID there; only around a copy


def encode_piece(path: str, content: bytes) -> bytes:
    """A message of the first copy."""
    return b"".join((path.encode(), b"\0", content))


def encode_origin(origin: Origin) -> bytes:
    return encode_piece(ORIGIN_FILE, msgspec.json.encode(origin))


def decode_origin(message: bytes) -> Origin:
    """Parse the message that carries a first copy's origin. Raises ValueError."""
    return msgspec.json.decode(message.removeprefix(f"{ORIGIN_FILE}\0".encode()), type=Origin)


def encode_stored(origin: bytes, sizes: dict[str, int]) -> list[bytes]:
    """The origin's message if there is one, JSON lists of paths with their stored bytes, and an empty message."""
    items, step = list(sizes.items()), 10_000
    return [*filter(None, [origin]), *(msgspec.json.encode(items[i : i + step]) for i in range(0, len(items), step)), b""]
