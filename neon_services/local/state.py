"""What one directory remembers from one start to the next, so that the same connection string leads to the same data.

Invariant: the state is written before anything is made by its ids, so a start that was cut off is finished by the next one.
"""

import errno
import json
import socket
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from neon_services.ground.durable import replace_durably
from neon_services.ground.errors import ConfigError
from neon_services.ground.ids import TenantId, TimelineId
from neon_services.local.services import HOST

#: Where the services listen when nobody else does.
PORTS = {
    "broker": 50051,
    **{f"safekeeper{node_id}": 5453 + node_id for node_id in (1, 2, 3)},
    **{f"safekeeper{node_id} http": 7675 + node_id for node_id in (1, 2, 3)},
    "pageserver": 6400,
    "pageserver http": 9898,
    "control plane": 1234,
    "compute agent": 3079,
    "proxy": 5432,
    "proxy http": 7001,
    "proxy https": 4443,
    "console": 4480,
}
_claims: list[socket.socket] = []


def is_free(port: int) -> bool:
    """Return whether a service could listen there now."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # closed connections do not count
        try:
            probe.bind((HOST, port))
        except OSError:
            return False
    return True


def claim(port: int) -> bool:
    """Reserve the port until this program ends, and return whether it was free.

    The service binds it seconds later. Meanwhile an abstract Unix socket of its name keeps another neon-local from choosing it.
    """
    mark = socket.socket(socket.AF_UNIX)
    if is_free(port):
        try:
            mark.bind(f"\0neon-local.port.{port}")
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
        else:
            _claims.append(mark)
            return True
    mark.close()
    return False


def choose_ports(wanted: Mapping[str, int], free: Callable[[int], bool] = is_free) -> dict[str, int]:
    """Return the wanted ports, replacing each taken one by the next free port above it that no other service wants."""
    chosen: dict[str, int] = {}
    for name, first in wanted.items():
        others = {*chosen.values(), *(port for other, port in wanted.items() if other != name)}
        chosen[name] = next(port for port in range(first, 65536) if port not in others and free(port))
    return chosen


@dataclass
class State:
    """The content of the state file."""

    tenant: str
    timeline: str
    pg_major: int
    ports: dict[str, int]
    created: bool = False  # the timeline is on the pageserver and on all safekeepers
    safekeepers: int = 3

    def save(self, path: Path) -> None:
        """Write the state file durably."""
        replace_durably(path, json.dumps(asdict(self), indent=2).encode() + b"\n")


def read_state(path: Path, majors: Sequence[int], safekeepers: int = 3) -> State:
    """Return the state of an earlier start, or a new state with the newest of these majors and this many safekeepers.

    Raises ConfigError when the file is damaged, or of another major.
    """
    if not path.exists():
        return State(str(TenantId.generate()), str(TimelineId.generate()), max(majors), PORTS, safekeepers=safekeepers)
    try:
        state = State(**json.loads(path.read_text()))
        state.ports = {name: int(state.ports.get(name, port)) for name, port in PORTS.items()}
    except (ValueError, TypeError, AttributeError) as error:
        raise ConfigError(
            f"{path} is corrupt ({error}): restore it, or start from scratch in another directory (--data)"
        ) from None
    if state.pg_major not in majors:
        packages = f"postgresql-{state.pg_major} postgresql-server-dev-{state.pg_major}"
        raise ConfigError(f"{path.parent} needs Postgres {state.pg_major}: apt-get install {packages}")
    return state
