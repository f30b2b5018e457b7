"""Endpoints in control groups of their own, below the one that systemd has delegated to the agent's unit.

::

    compute_agent.service     Delegate=yes, so it belongs to the unit's user; KillMode=process, so computes outlive the agent
    |- agent.start            where systemd starts the agent (DelegateSubgroup)
    |- _agent                 the agent, the template of computes, and what brings their output to the logs
    `- ep-quiet-lake-1234     compute_ctl, walproposer and Postgres of one endpoint, with its limits

An endpoint needs no unit, which would cost each start a second of imports; ``sandbox.py`` keeps it from the others. A control
group that hands out memory to others may have no processes of its own. The systemd of Debian 12 can start an agent only in the
top group, so there the unit ends the limits with the agent (``ExecStopPost`` in roles/compute_agent). The next agent sets them
again, but the kernel does not charge an endpoint for the memory that it had before.
"""

import asyncio
import logging
import os
import select
import subprocess
import sys
import tempfile
from dataclasses import replace
from pathlib import Path

from neon_services.compute_agent import sandbox
from neon_services.compute_agent.directory import Directory
from neon_services.compute_agent.resources import CPU_PERIOD_US, Resources, of_cgroup
from neon_services.compute_agent.sizing import UNIT_MEMORY_BYTES, UNRESERVED_UNITS
from neon_services.compute_agent.template import Start, Template
from neon_services.ground.errors import ConfigError

log = logging.getLogger(__name__)

OWN = "_agent"  # no endpoint can have this name
_START = "agent.start"  # nor this one; systemd refuses a leading underscore
_WEIGHT_PER_UNIT = 176  # the largest endpoint stays within the kernel's 10,000
_KILL_TIMEOUT_MS = 5000


def limits(compute_units: float) -> dict[str, str]:
    """Return the content of the control group's files that limit an endpoint, by file name."""
    return {
        "cpu.max": f"{int(compute_units * CPU_PERIOD_US)} {CPU_PERIOD_US}",
        "memory.max": str(int(compute_units * UNIT_MEMORY_BYTES)),
    }


def guarantees(reserved_units: float) -> dict[str, str]:
    """Return the control group's files that guarantee an endpoint its share of a busy host. memory.high would stall backends on
    a host without swap.
    """
    return {
        "cpu.weight": str(min(round(max(reserved_units, UNRESERVED_UNITS) * _WEIGHT_PER_UNIT), 10_000)),
        "memory.low": str(int(reserved_units * UNIT_MEMORY_BYTES)),
    }


def forbid_swap(group: Path) -> None:
    """Keep the group's page cache from pushing its shared buffers into swap, where the memory guard would not count them."""
    if (limit := group / "memory.swap.max").exists():  # it needs the memory controller, and a kernel that accounts for swap
        limit.write_text("0")


def delegated_group(membership: str, mount: Path = Path("/sys/fs/cgroup")) -> Path:
    """Return the unit's control group, by /proc/self/cgroup. Raises ConfigError when it is not ours to divide."""
    path = next((line[3:] for line in membership.splitlines() if line.startswith("0::/")), None)
    if path is None:
        raise ConfigError("--launcher systemd: this system has no unified control groups (cgroup v2)")
    group = mount / path.removesuffix(f"/{_START}").lstrip("/")
    if not os.access(group / "cgroup.subtree_control", os.W_OK):
        raise ConfigError(f"--launcher systemd: {group} does not belong to this user: the unit needs Delegate=yes")
    return group


def _remove(group: Path) -> None:
    """Kill the processes of a group, also those that a superuser has started, and remove it."""
    (group / "cgroup.kill").write_text("1")
    with (group / "cgroup.events").open("rb") as events:
        change = select.poll()
        change.register(events, select.POLLPRI)
        while b"populated 1" in os.pread(events.fileno(), 256, 0):
            if not change.poll(_KILL_TIMEOUT_MS):  # they wait for a disk, and will never run again
                log.warning("%s: processes that were killed have not ended yet", group.name)
                return
    group.rmdir()


class CgroupLauncher:
    """Starts computes that outlive the agent, each as a user of its own and within its limits."""

    def __init__(self) -> None:
        """Move to a group beside the endpoints. Raises ConfigError."""
        self._top = delegated_group(Path("/proc/self/cgroup").read_text())
        (self._top / OWN).mkdir(exist_ok=True)
        (self._top / OWN / "cgroup.procs").write_text("0")
        there = set((self._top / "cgroup.controllers").read_text().split())
        self._controllers = {"cpu", "memory"} & there
        if missing := {"cpu", "memory"} - there:
            log.warning(
                "the cgroup controller %s is not available: its limits do not apply to endpoints", " and ".join(sorted(missing))
            )
        (self._top / "cgroup.subtree_control").write_text(" ".join(f"+{name}" for name in self._controllers))
        if "cpu" in self._controllers:  # a busy host must still answer the control plane
            (self._top / OWN / "cpu.weight").write_text(guarantees(1)["cpu.weight"])
        self._try_sandbox()
        self._template = Template()
        self._template.prepare()

    def _try_sandbox(self) -> None:
        """Check that the sandbox works, or the agent would be given endpoints and could run none.

        The check uses memory, because the disk may be full.
        """
        try:
            with tempfile.TemporaryDirectory(dir="/dev/shm") as scratch:
                Directory(Path(scratch, OWN)).make(sandbox.FIRST_UID)
                subprocess.run([*self.wrapper(Path(scratch, OWN)), "true"], capture_output=True, text=True, check=True)
            (self._top / "cgroup.kill").stat()
        except (OSError, subprocess.CalledProcessError) as error:
            raise ConfigError(
                "--launcher systemd: endpoints cannot be isolated on this host "
                f"({str(getattr(error, 'stderr', error)).strip()}): that needs Linux 5.14, the capabilities that "
                f"roles/compute_agent gives, and user ids from {sandbox.FIRST_UID}"
            ) from None

    def computes_end(self) -> bool:
        """Return whether the host is shutting down, in which case systemd is about to kill whatever is left."""
        state = subprocess.run(["systemctl", "is-system-running"], capture_output=True, text=True, check=False)
        return state.stdout.strip() == "stopping"

    async def launch(self, start: Start) -> int:
        """Start compute_ctl in the endpoint's group; it logs to the journal."""
        group = self._top / Path(start.directory).name
        group.mkdir(exist_ok=True)
        forbid_swap(group)
        return await self._template.start(replace(start, cgroup=str(group)))

    def limit(self, endpoint_id: str, compute_units: float, reserved_units: float = 0) -> None:
        """Change the limits of the endpoint's group."""
        for name, value in (limits(compute_units) | guarantees(reserved_units)).items():
            if name.split(".")[0] in self._controllers:
                try:
                    (self._top / endpoint_id / name).write_text(value)
                except OSError as error:
                    log.error("%s runs without the limit %s = %s: %s", endpoint_id, name, value, error)

    def resources(self, endpoint_id: str, pid: int) -> Resources:
        """Read the endpoint's resource use from its control group, because the unit hides other users' processes."""
        return of_cgroup(self._top / endpoint_id)

    def user(self, port: int) -> int:
        """Return the UID of this port's Postgres. Each port has its own."""
        return sandbox.FIRST_UID + port

    def wrapper(self, directory: Path) -> list[str]:
        """Return the command prefix that runs a program in the endpoint's sandbox."""
        return [sys.executable, "-m", sandbox.__name__, str(directory), str(self._top / directory.name)]

    def has(self, endpoint_id: str, pid: int) -> bool:
        """Return whether the process is in the endpoint's control group. Raises OSError if there is no such group."""
        return str(pid) in (self._top / endpoint_id / "cgroup.procs").read_text().split()

    def endpoints(self) -> set[str]:
        """Return the endpoints that have a control group."""
        return {group.name for group in self._top.iterdir() if group.is_dir()} - {OWN, _START}

    async def clear(self, directory: Path, *, crashed: bool) -> bool:
        """Remove the control group. No process runs then, so the directory is not needed."""
        if (group := self._top / directory.name).exists():
            await asyncio.to_thread(_remove, group)
        return True

    def close(self) -> None:
        """End the template only."""
        self._template.close()
