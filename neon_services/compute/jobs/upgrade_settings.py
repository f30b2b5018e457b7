"""The settings of pg_upgrade's two servers: what the data need, and no more of the branch's own. Pure.

The others could keep a server from starting in the job's sandbox, or act in the branch's name, as ``archive_command`` would.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from neon_services.compute.postgres_conf import libraries_in
from neon_services.ground.postgres_majors import postgres_major
from neon_services.wal.control_data import ControlFile

_PRELOAD = "shared_preload_libraries"
_TAKEN = frozenset({"session_preload_libraries", "dynamic_library_path", "extension_control_path", "max_stack_depth"})
_CONNECTIONS = 100
_LOCKS = 64  # for each connection; a major with a higher default needs that much more for the same room
_SPARE_ORIGINS = 10
_FIXED = {
    "listen_addresses": "",
    "fsync": "off",
    "jit": "off",
    "dynamic_shared_memory_type": "mmap",
    # Binary upgrade mode starts the workers of libraries, and before Postgres 17 also those of subscriptions.
    "max_worker_processes": "0",
}


@dataclass(frozen=True, slots=True)
class Counts:
    """The numbers of objects in all databases of the old cluster."""

    origins: int  #: the larger of origins with a position, and subscriptions
    relations: int = 0


def taken_settings(of_endpoint: Mapping[str, str], of_system: Mapping[str, str]) -> dict[str, str]:
    """Return the branch's libraries with their settings, and what else decides whether a definition can be restored.

    ``of_system``: as ``read_system_settings`` returns them, with a character for each byte.
    """
    own = {name.lower(): value.encode().decode("latin-1") for name, value in of_endpoint.items()} | dict(of_system)
    taken = {name: value for name, value in own.items() if name in _TAKEN or ("." in name and not name.startswith("neon."))}
    return taken | {_PRELOAD: ",".join(f'"{name}"' for name in libraries_in(own.get(_PRELOAD, "")))}


def server_settings(major: int, counts: Counts, control: ControlFile | None = None) -> dict[str, str]:
    """Return the settings of one of pg_upgrade's servers.

    ``control`` is that of a cluster that may have prepared transactions, which take their locks again at its start.
    """
    connections = max(_CONNECTIONS, control.max_connections) if control else _CONNECTIONS
    locks = control.max_locks_per_xact if control else _LOCKS
    return _FIXED | {
        postgres_major(major).origins_setting: str(counts.origins + _SPARE_ORIGINS),
        "max_connections": str(connections),
        "max_prepared_transactions": str(control.max_prepared_xacts if control else 0),
        # pg_dump locks all tables of a database at once, and a restore also their indexes, types and TOAST tables
        "max_locks_per_transaction": str(
            (locks + 2 * counts.relations // connections) * postgres_major(major).locks_per_transaction // _LOCKS
        ),
    }
