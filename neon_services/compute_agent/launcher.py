"""How a compute_ctl is started: the one interface, and its plain form, a process that ends with the agent."""

import os
import shutil
from pathlib import Path
from typing import Protocol

from neon_services.compute_agent.resources import Resources, of_process_tree
from neon_services.compute_agent.template import Start, Template


class Launcher(Protocol):
    """Starts compute_ctl. What it has started is found again by compute_ctl's own pid file."""

    def computes_end(self) -> bool:
        """Asked when the agent ends: whether computes do, too. Else the next agent finds them running."""
        ...

    async def launch(self, start: Start) -> int:
        """Start compute_ctl; its pid. Raises NeonError."""
        ...

    def limit(self, endpoint_id: str, compute_units: float, reserved_units: float = 0) -> None:
        """Let the endpoint's processes have so much CPU time and memory at most, and the reserved units at least."""
        ...

    def resources(self, endpoint_id: str, pid: int) -> Resources:
        """What the endpoint with this compute_ctl uses. Raises OSError."""
        ...

    def user(self, port: int) -> int:
        """Who runs the Postgres of this port."""
        ...

    def wrapper(self, directory: Path) -> list[str]:
        """What comes before a command that is to have the rights of the endpoint in this directory, and no more."""
        ...

    def has(self, endpoint_id: str, pid: int) -> bool:
        """Whether a process that the endpoint names as its own may be taken for that."""
        ...

    def endpoints(self) -> set[str]:
        """Those of which something may run, even if their files are gone."""
        ...

    async def clear(self, directory: Path, *, crashed: bool) -> bool:
        """No compute_ctl runs there: remove what the last one has left elsewhere. Whether the directory is to go, too."""
        ...

    def close(self) -> None:
        """The agent ends."""
        ...


class ProcessLauncher:
    """Processes of the agent's own user, without limits. The kernel asks them to stop when the agent dies."""

    def __init__(self) -> None:
        self._template = Template()
        self._template.prepare()

    def computes_end(self) -> bool:
        """Always."""
        return True

    async def launch(self, start: Start) -> int:
        """Start compute_ctl."""
        return await self._template.start(start)

    def limit(self, endpoint_id: str, compute_units: float, reserved_units: float = 0) -> None:
        """Nothing: these are for machines that are somebody's own."""

    def resources(self, endpoint_id: str, pid: int) -> Resources:
        """From /proc."""
        return of_process_tree(pid)

    def user(self, port: int) -> int:
        """The agent's."""
        return os.geteuid()

    def wrapper(self, directory: Path) -> list[str]:
        """Nothing."""
        return []

    def has(self, endpoint_id: str, pid: int) -> bool:
        """Always: the agent can do nothing to a process that the endpoint could not."""
        return True

    def endpoints(self) -> set[str]:
        """None: they have ended with the last agent."""
        return set()

    async def clear(self, directory: Path, *, crashed: bool) -> bool:
        """After a crash the next compute_ctl looks in the directory for what still runs."""
        shared_memory = directory / "pgdata/pg_dynshmem"
        if not crashed and shared_memory.is_symlink():
            shutil.rmtree(shared_memory.readlink(), ignore_errors=True)
        return not crashed

    def close(self) -> None:
        """End what still runs."""
        self._template.close()
