"""What the endpoints of a host share: its settings, its compute units and its ports."""

import errno
import socket
from collections.abc import Callable
from dataclasses import dataclass, field

from neon_services.compute_agent.directory import Trash
from neon_services.compute_agent.launcher import Launcher
from neon_services.compute_agent.metering import Metering
from neon_services.compute_agent.parking import Parking
from neon_services.compute_agent.queries.collector import QueryHistory
from neon_services.compute_agent.reach import Reach
from neon_services.compute_agent.resting_ports import RestingPorts
from neon_services.compute_agent.wanted import PORTS_PER_ENDPOINT, HostSettings, port_candidates
from neon_services.ground.http import ApiError


@dataclass(frozen=True, slots=True)
class Place:
    """The resources of the host that its endpoints share.

    ``taken_ports``: the first port of every endpoint, with the others' consent. ``running``: the endpoints that run or start;
    ``most``: so many may. ``left_ports``: those that endpoints have given up. ``tls``: key and certificate, if any.
    ``reserved``: the compute units of running endpoints. ``parking``: None without warm wakes.
    """

    settings: HostSettings
    launcher: Launcher
    tls: Callable[[], bytes]
    trash: Trash
    first_port: int
    taken_ports: Callable[[], set[int]]
    most: int
    running: set[str] = field(default_factory=set)
    scheduling: set[str] = field(default_factory=set)  #: the endpoints that should run for the sake of their jobs
    left_ports: RestingPorts = field(default_factory=RestingPorts)
    reserved: dict[str, float] = field(default_factory=dict)
    parking: Parking | None = None
    metering: Metering | None = None
    query_history: QueryHistory | None = None
    reach: Reach = field(default_factory=Reach)
    reclaim_port: Callable[[], bool] = bool  #: frees that of a suspended endpoint, if there is one

    def free_units(self, but: str = "") -> float:
        """Return the compute units that no endpoint other than ``but`` has reserved."""
        return self.settings.units - sum(units for endpoint_id, units in self.reserved.items() if endpoint_id != but)

    def choose_port(self, endpoint_id: str, before: int | None) -> int:
        """Choose the endpoint's first port, which is its previous one if that is free. Raises ApiError, OSError."""
        while True:
            taken = {port for port in self.taken_ports() | self.left_ports.now() if port != before}
            for port in port_candidates(endpoint_id, self.first_port, before, taken):
                if all(_is_free(self.settings.advertise_host, port + n) for n in range(PORTS_PER_ENDPOINT)):
                    return port
            if not self.reclaim_port():
                raise ApiError(507, "no port is free on this compute host: all belong to endpoints that ran in the last hour")


def _is_free(host: str, port: int) -> bool:
    """Return whether a server could listen there now. Raises OSError."""
    family = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0][0]
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # closed connections do not count
        try:
            probe.bind((host, port))
        except OSError as error:
            if error.errno != errno.EADDRINUSE:  # no other port would do either
                raise
            return False
    return True
