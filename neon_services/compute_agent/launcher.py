"""The interface for starting a compute_ctl, and its simplest implementation: a process that ends with the agent."""

import os
import shutil
from pathlib import Path
from typing import Protocol

from neon_services.compute_agent.resources import Resources, of_process_tree
from neon_services.compute_agent.template import Start, Template


class Launcher(Protocol):
    """Starts compute_ctl. What it has started is found again by compute_ctl's own pid file."""

    def computes_end(self) -> bool:
        """Return whether the computes end together with the ending agent. Otherwise the next agent finds them running."""
        ...

    async def launch(self, start: Start) -> int:
        """Start compute_ctl, and return its pid. Raises NeonError."""
        ...

    def limit(self, endpoint_id: str, compute_units: float, reserved_units: float = 0) -> None:
        """Let the endpoint's processes have so much CPU time and memory at most, and the reserved units at least."""
        ...

    def resources(self, endpoint_id: str, pid: int) -> Resources:
        """Return the resource use of the endpoint whose compute_ctl has this pid. Raises OSError."""
        ...

    def user(self, port: int) -> int:
        """Return the UID that runs the Postgres of this port."""
        ...

    def wrapper(self, directory: Path) -> list[str]:
        """Return the prefix that runs a command with exactly the rights of the endpoint in this directory."""
        ...

    def has(self, endpoint_id: str, pid: int) -> bool:
        """Return whether a process that the endpoint names as its own may be trusted to belong to it."""
        ...

    def endpoints(self) -> set[str]:
        """Return the endpoints that may still have processes, even if their files are gone."""
        ...

    async def clear(self, directory: Path, *, crashed: bool) -> bool:
        """Remove what an ended compute_ctl has left outside its directory.

        Return whether the directory should be deleted too.
        """
        ...

    def close(self) -> None:
        """Release the launcher's resources when the agent ends."""
        ...


class ProcessLauncher:
    """Processes of the agent's own user, without limits. The kernel asks them to stop when the agent dies."""

    def __init__(self) -> None:
        """Fork the template, so call this before the event loop starts."""
        self._template = Template()
        self._template.prepare(forks=True)

    def computes_end(self) -> bool:
        """Return True, because these computes always end with the agent."""
        return True

    async def launch(self, start: Start) -> int:
        """Start compute_ctl."""
        return await self._template.start(start)

    def limit(self, endpoint_id: str, compute_units: float, reserved_units: float = 0) -> None:
        """Set no limits, because this launcher is for personal machines."""

    def resources(self, endpoint_id: str, pid: int) -> Resources:
        """Read the resource use of the process tree from /proc."""
        return of_process_tree(pid)

    def user(self, port: int) -> int:
        """Return the agent's own UID."""
        return os.geteuid()

    def wrapper(self, directory: Path) -> list[str]:
        """Return no prefix, because endpoints run with the agent's own rights."""
        return []

    def has(self, endpoint_id: str, pid: int) -> bool:
        """Return True, because the agent can do nothing to a process that the endpoint could not do itself."""
        return True

    def endpoints(self) -> set[str]:
        """Return no endpoints, because all have ended with the previous agent."""
        return set()

    async def clear(self, directory: Path, *, crashed: bool) -> bool:
        """Remove the shared memory, but keep everything after a crash.

        The next compute_ctl then looks in the directory for processes that still run.
        """
        shared_memory = directory / "pgdata/pg_dynshmem"
        if not crashed and shared_memory.is_symlink():
            shutil.rmtree(shared_memory.readlink(), ignore_errors=True)
        return not crashed

    def close(self) -> None:
        """End what still runs."""
        self._template.close()
