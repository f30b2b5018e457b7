"""postgresql.conf, pg_hba.conf and pg_ident.conf of a compute.

Invariant: the settings that durability depends on come last and win over the specification's: commits wait for ``walproposer``,
a crashed server is not restarted on its own files, and the ``neon`` library is loaded first. They win over ALTER SYSTEM, too:
``fixed`` goes to the command line, and the others are left out of what an earlier compute has set.
"""

import logging
import os
import pwd
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from neon_services.compute.spec import ComputeSpec
from neon_services.ground.errors import ConfigError
from neon_services.ground.postgres_majors import NEWEST_RELEASED, postgres_major
from neon_services.protocols.extensions import workers_of

log = logging.getLogger(__name__)

SUPERUSER = "cloud_admin"
DEFAULT_PORT = 5432

_UNCHANGEABLE = {"synchronous_standby_names": "walproposer", "restart_after_crash": "off"}

_BUILT_IN = {"max_prepared_transactions": "0", "max_connections": "100"}
_BUILT_IN |= {"max_worker_processes": "8", "max_wal_senders": "10", "max_active_replication_origins": "10"}
_DEFAULTS = {
    # as initdb writes them for the locale C.UTF-8
    "default_text_search_config": "pg_catalog.english",
    "timezone": "UTC",
    "log_timezone": "UTC",
    "lc_messages": "C.UTF-8",
    "lc_monetary": "C.UTF-8",
    "lc_numeric": "C.UTF-8",
    "lc_time": "C.UTF-8",
    "wal_level": "replica",
    "max_replication_slots": "10",
    # they repair torn pages after a crash, and local files never outlive one; redo at the pageserver needs none
    "full_page_writes": "off",
    # No compute recovers from a checkpoint. It only frees local WAL, and max_wal_size says when that is due.
    "checkpoint_timeout": "30min",
    # a page that is not here is a request away: have many on their way
    "effective_io_concurrency": "64",
    "maintenance_io_concurrency": "64",
}
#: A parameter or a string may be a password, whatever its statement says.
_ENDPOINT_DEFAULTS = {"log_lock_waits": "on", "log_min_duration_statement": "1s", "log_parameter_max_length": "0"}
_ENDPOINT_DEFAULTS |= {"neon.log_strings": "off"}
#: The API parses an endpoint's log (control_plane/api/logs/log_records.py).
_LOG_FORMAT = {
    "log_line_prefix": "%m [%p] %quser=%u db=%d ",
    "log_timezone": "UTC",
    "log_destination": "stderr",
    "logging_collector": "off",
}
_LIBRARY_DEFAULTS = {
    "pg_cron": {"cron.use_background_workers": "on"},  # by default it logs in by TCP, for which it has no password
    "timescaledb": {"timescaledb.telemetry_level": "off"},
}

# settings of Neon's patched server, which a stock one does not know: the library accepts them with its prefix
PATCHED_SETTINGS = frozenset(
    {
        "max_replication_write_lag",
        "max_replication_flush_lag",
        "max_replication_apply_lag",
        "enable_seqscan_prefetch",
        "enable_indexscan_prefetch",
        "enable_indexonlyscan_prefetch",
        "lsn_cache_size",
        "seqscan_prefetch_buffers",
    }
)
# decided here
_OURS = frozenset(
    {
        "shared_preload_libraries",
        "neon.tenant_id",
        "neon.timeline_id",
        "neon.pageserver_connstring",
        "neon.safekeepers",
        "neon.positions_file",
        "neon.privileged_role_name",
        "synchronous_standby_names",
        "fsync",
        "restart_after_crash",
        "dynamic_shared_memory_type",
        "data_directory",
        "hot_standby",
        "recovery_target_lsn",
        "primary_conninfo",
        "primary_slot_name",
        "recovery_prefetch",
    }
)
_OWN_WORKERS = 3  # the launcher of subscriptions, and the two of our library
_FOLLOW_A_RELOAD = ("neon.", "primary_conninfo")
_LINE = re.compile(r"^\s*([A-Za-z_][\w.]*)\s*(?:=\s*|\s)\s*(.*)$")
_NAME = re.compile(r"^[A-Za-z_][\w.]*$")


@dataclass(frozen=True, slots=True)
class PostgresSettings:
    """The text of postgresql.conf, what of it goes to the command line, and the two values that compute_ctl itself needs."""

    text: str
    fixed: dict[str, str]
    port: int
    socket_directory: str


def positions_file(pgdata: Path) -> Path:
    """Return the file in which the walproposer tells Postgres the pageservers' positions.

    It is outside the data directory, because the walproposer starts before that exists.
    """
    return pgdata.with_name(f"{pgdata.name}.positions")


def quote(value: str) -> str:
    """Quote a value for postgresql.conf."""
    return "'" + value.replace("\\", "\\\\").replace("'", "''") + "'"


def _unquoted(value: str) -> str:
    value = value.split(" #")[0].strip()
    return value[1:-1].replace("''", "'") if len(value) >= 2 and value[0] == value[-1] == "'" else value


def read_system_settings(content: bytes) -> dict[str, str]:
    """Return the settings of ALTER SYSTEM, without those that would cut the compute off from its storage."""
    settings: dict[str, str] = {}
    for line in content.decode("latin-1").split("\n"):  # splitlines() takes bytes of UTF-8 for ends of lines, too
        match = re.fullmatch(r"([A-Za-z_\x80-\xff][\w.$\x80-\xff]*) = '(.*)'", line)
        if match is None:
            continue
        name = match[1].encode("latin-1").lower().decode("latin-1")  # only ASCII has a case here
        value = match[2].replace("''", "'").replace("\\\\", "\\")
        if (
            (name in _OURS and name.startswith("neon."))
            or name == "unix_socket_permissions"  # our way in
            or (name == "io_method" and value.lower() == "io_uring")  # the units deny its system calls
            or (name == "wal_level" and value.lower() == "minimal")
            or (name in ("max_wal_senders", "max_replication_slots") and not value.strip(" 0xX"))
        ):
            log.warning("ALTER SYSTEM has set %s to %r, with which a compute cannot work: leaving it out", name, value)
        else:
            settings[name] = value
    return settings


def make_system_settings(settings: Mapping[str, str]) -> bytes:
    """Return the content of postgresql.auto.conf with these settings."""
    return "".join(f"{name} = {quote(value)}\n" for name, value in settings.items()).encode("latin-1")


def make_postgres_settings(
    spec: ComputeSpec,
    *,
    library: Path,
    pgdata: Path,
    connstr_port: int | None,
    system_settings: Mapping[str, str],
    major: int = NEWEST_RELEASED,
    needed: Mapping[str, int | str] = {},
    privileged_role: str = "neon_superuser",
    disk_bytes: int | None = None,
    standby: Mapping[str, str] = {},
) -> PostgresSettings:
    """Write the configuration. Raises ConfigError when the specification asks for what a compute cannot do."""
    preload: list[str] = []
    values: dict[str, str] = {}
    lines: list[str] = []

    def take(name: str, value: str) -> None:
        name = name.lower()
        if not _NAME.match(name):
            raise ConfigError(f"spec.cluster.settings: {name!r} is not the name of a setting")
        if name == "shared_preload_libraries":
            preload[:] = libraries_in(value)
        if name in _OURS:
            return
        values[name] = value
        lines.append(f"{'neon.' + name if name in PATCHED_SETTINGS else name} = {quote(value)}")

    for line in spec.postgresql_conf.splitlines():
        match = _LINE.match(line)
        if not match or line.lstrip().startswith("#"):
            continue
        name, value = match[1], match[2]
        if name.lower() in ("include", "include_if_exists", "include_dir"):
            lines.append(line.strip())
        else:
            take(name, _unquoted(value))
    for option in spec.settings:
        take(option.name, option.value)

    if values.get("wal_level", "replica") not in ("replica", "logical"):
        raise ConfigError(f"spec.cluster.settings: wal_level {values['wal_level']!r} is too low; use replica or logical")
    port = values.get("port") or str(connstr_port or DEFAULT_PORT)
    if not port.isdecimal() or not 0 < int(port) < 65536:
        raise ConfigError(f"spec.cluster.settings: port {port!r} is not a port number")
    socket_directory = values.get("unix_socket_directories", "").split(",")[0].strip() or str(pgdata)
    preload = libraries_in(system_settings.get("shared_preload_libraries", ",".join(preload)))
    forced = _forced(spec, library, preload, int(port), socket_directory, pgdata)
    forced |= {"neon.privileged_role_name": privileged_role}
    if spec.endpoint_id:  # the proxy is the only way in, also for a superuser who wants to take ALTER SYSTEM back
        forced |= {name: values[name] for name in ("listen_addresses", "ssl") if name in values} | _LOG_FORMAT
    forced |= standby
    defaults = _DEFAULTS | _wal_sizes(disk_bytes, spec.memory_limit_mb or spec.memory_mb)
    defaults |= _ENDPOINT_DEFAULTS if spec.endpoint_id else {}
    defaults |= {name: value for loaded in preload for name, value in _LIBRARY_DEFAULTS.get(loaded, {}).items()}
    defaults |= {"neon.memory_limit": f"{spec.memory_limit_mb}MB"} if spec.memory_limit_mb else {}
    workers = _OWN_WORKERS + workers_of(preload)
    needed = {**needed, "max_worker_processes": max(workers, int(needed.get("max_worker_processes", 0)))}
    built_in = _BUILT_IN | {"max_locks_per_transaction": str(postgres_major(major).locks_per_transaction)}
    forced |= _raised(built_in | defaults | values | dict(system_settings), needed)
    first, last = ([f"{name} = {quote(value)}" for name, value in part.items()] for part in (defaults, forced))
    text = "\n".join(["# Written by compute_ctl at each start.", *first, *lines, *last]) + "\n"
    fixed = {name: value for name, value in forced.items() if not name.startswith(_FOLLOW_A_RELOAD)}
    return PostgresSettings(text, fixed, int(port), socket_directory)


def _wal_sizes(disk_bytes: int | None, memory_mb: int) -> dict[str, str]:
    """Return the WAL size settings for this disk and memory. Stock Postgres has 1 GB of WAL between checkpoints.

    On a small disk that would leave nothing for the cache. A large endpoint would write all its buffers every few seconds.
    """
    disk_mb = (disk_bytes or 0) >> 20
    if disk_bytes is not None and disk_mb < 8 * 1024:
        return {"min_wal_size": "32MB", "max_wal_size": f"{max(32, disk_mb // 8)}MB"}
    megabytes = min(memory_mb // 4, disk_mb // 32, 16 * 1024)  # endpoints share the disk
    return {"max_wal_size": f"{megabytes}MB"} if megabytes > 1024 else {}


def libraries_in(value: str) -> list[str]:
    """Parse a list of libraries, leaving out ``neon``."""
    names = [part.strip().strip('"') for part in value.split(",") if part.strip()]
    return [name for name in names if name.rpartition("/")[2].removesuffix(".so") != "neon"]


def _raised(configured: Mapping[str, str], needed: Mapping[str, int | str]) -> dict[str, str]:
    """Return the settings that are configured lower than the data need, with the values that they need."""
    raised = {}
    for name, least in needed.items():
        value = configured[name].strip().lower()
        if value != least if isinstance(least, str) else value.isdecimal() and int(value) < least:
            log.warning("%s is %s instead of %s: the compute cannot work with less", name, least, value)
            raised[name] = str(least)
    return raised


def _forced(
    spec: ComputeSpec, library: Path, preload: list[str], port: int, socket_directory: str, pgdata: Path
) -> dict[str, str]:
    safekeepers = ",".join(spec.safekeepers)
    if spec.safekeepers_generation:
        safekeepers = f"g#{spec.safekeepers_generation}:{safekeepers}"
    return {
        "port": str(port),
        "unix_socket_directories": socket_directory,
        "hba_file": str(pgdata / "pg_hba.conf"),
        "ident_file": str(pgdata / "pg_ident.conf"),
        "shared_preload_libraries": ",".join(f'"{name}"' for name in (str(library), *preload)),
        "neon.tenant_id": str(spec.ttid.tenant_id),
        "neon.timeline_id": str(spec.ttid.timeline_id),
        "neon.pageserver_connstring": spec.pageserver.connstring,
        "neon.safekeepers": safekeepers,
        "neon.positions_file": str(positions_file(pgdata)),
        "neon.project_id": spec.project_id or "",
        "neon.branch_id": spec.branch_id or "",
        "neon.endpoint_id": spec.endpoint_id or "",
        # commits wait for the quorum of safekeepers; local files are disposable
        "fsync": "off",
        "dynamic_shared_memory_type": "mmap",  # in pg_dynshmem, a directory in memory
        "wal_log_hints": "off",  # reads would write WAL, which nothing here needs
        **_UNCHANGEABLE,
    }


def make_pg_hba(system_user: str | None, *, library_asks: bool = False, superuser: str = SUPERUSER) -> str:
    """Return a pg_hba.conf in which the compute's system user is the superuser by socket, and all others need a password.

    Postgres cannot recognise a user without a name (None): then nobody else may be able to reach the socket.
    With ``library_asks``, postgres_ext/neon/standby.c asks clients for their passwords instead of the server.
    """
    method = "peer map=neon" if system_user else "trust"
    stand_in = "" if superuser == SUPERUSER else f'local all "{superuser}" {method}\n'
    return (
        f"local all {SUPERUSER} {method}\n"
        f"local replication {SUPERUSER} {method}\n"
        f"{stand_in}local all all md5\n"  # md5 takes SCRAM verifiers too
    ) + ("host all all all trust\n" if library_asks else "host all all all md5\nhost replication all all md5\n")


def make_pg_ident(system_user: str | None, superuser: str = SUPERUSER) -> str:
    """Return a pg_ident.conf that maps the system user to the superuser."""
    stand_in = "" if superuser == SUPERUSER else f'neon {system_user} "{superuser}"\n'
    return f"neon {system_user} {SUPERUSER}\n{stand_in}" if system_user else ""


def find_system_user(socket_directory: str) -> str | None:
    """Return the name of this process's user, or None for an endpoint's nameless user.

    Raises ConfigError if other users could then log in as it.
    """
    uid = os.geteuid()
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        found = Path(socket_directory).stat()
    if found.st_uid != uid or found.st_mode & 0o077:
        raise ConfigError(f"user {uid} has no name: give it one, or make {socket_directory} its own, with mode 0700")
    return None
