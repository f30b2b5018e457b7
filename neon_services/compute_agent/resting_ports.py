"""Ports that an endpoint has given up, and that proxies may still take for its address.

Invariant: such a port goes to no other endpoint for ``REST_S``, also across a restart of the agent or of its host. Otherwise a
client with a password that both branches know would be on the wrong one, and not notice.
"""

import time
from pathlib import Path

from neon_services.ground.durable import sync_directory

REST_S = 3600.0  # longer than a proxy uses an address that no control plane confirms
_PREFIX = "_left_port_"


class RestingPorts:
    """The ports that must not be reused yet.

    Each has an empty file, which needs no block of a full disk. After a restart their waiting time begins again.
    """

    def __init__(self, directory: Path | None = None) -> None:
        """Load the resting ports. Without a directory they are kept in memory only."""
        self._directory = directory
        found = () if directory is None else directory.glob(f"{_PREFIX}*")
        ports = (path.name.removeprefix(_PREFIX) for path in found)
        self._left_at = {int(port): time.monotonic() for port in ports if port.isdecimal()}

    def add(self, port: int) -> None:
        """Let a port rest. Call this before the endpoint's file stops naming the port. Raises OSError."""
        self._left_at[port] = time.monotonic()
        if self._directory is not None:
            (self._directory / f"{_PREFIX}{port}").touch()
            sync_directory(self._directory)

    def now(self) -> set[int]:
        """Return the ports that no endpoint may take."""
        for port in [port for port, left_at in self._left_at.items() if time.monotonic() >= left_at + REST_S]:
            del self._left_at[port]
            if self._directory is not None:
                (self._directory / f"{_PREFIX}{port}").unlink(missing_ok=True)
        return set(self._left_at)
