"""What an endpoint's compute units mean: its share of the host, and the defaults of Postgres that fit it. Pure."""

import os
from dataclasses import dataclass

from neon_services.ground.cores import usable_cores

UNIT_MEMORY_BYTES = 4 << 30  # what one compute unit has, beside one processor
#: An endpoint without a minimum competes for CPU time as if it had this one, and --max-running assumes its memory.
UNRESERVED_UNITS = 1 / 16
#: At least, and at most for an endpoint that is suspended when idle, because Postgres initializes each buffer at its start.
SHARED_BUFFERS_MB = (128, 4096)
CONNECTIONS = (100, 4000)
CONNECTIONS_PER_UNIT = 450
_UNIT_MB = UNIT_MEMORY_BYTES >> 20
_CACHE_WORKERS = 1  # the library's, which must not take the place of a parallel worker


@dataclass(frozen=True, slots=True)
class Machine:
    """The CPUs and the memory of a host."""

    cpus: int
    memory_bytes: int

    @classmethod
    def this(cls) -> "Machine":
        """Return the machine that the agent runs on."""
        return cls(usable_cores(), os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"))

    @property
    def units(self) -> float:
        """Return how many compute units the machine can guarantee, rounded to quarters.

        The kernel reports a little less memory than is installed.
        """
        return min(self.cpus, round(4 * self.memory_bytes / UNIT_MEMORY_BYTES) / 4)

    def memory_limit_mb(self, max_units: float) -> int:
        """Return the memory that an endpoint may use. An eighth of the machine's remains for the other services."""
        return int(min(max_units * UNIT_MEMORY_BYTES, self.memory_bytes * 7 / 8)) >> 20

    def start_settings(self, reserved_units: float, max_units: float, *, is_always_on: bool = False) -> dict[str, str]:
        """Return the size-dependent settings that change only with a restart."""
        connections = int(self._memory_units(max_units) * CONNECTIONS_PER_UNIT)
        shared_mb = _within(SHARED_BUFFERS_MB, int(self._memory_units(reserved_units) * _UNIT_MB / 4))
        if is_always_on:
            # A changed page that leaves the buffers is written to a disk that a safekeeper may share. The minimums divide the
            # host's memory, so the buffers of all endpoints fit.
            share_mb = (self.memory_bytes >> 20) * min(1, reserved_units / max(self.units, 0.25))
            shared_mb = max(shared_mb, int(min(share_mb * 2 / 3, self._memory_units(max_units) * _UNIT_MB / 3)))
        settings = {
            "shared_buffers": f"{shared_mb}MB",
            "max_connections": _within(CONNECTIONS, connections),
            "max_worker_processes": max(8, 2 * self._cpus(max_units) + 4) + _CACHE_WORKERS,
            "autovacuum_max_workers": _within((3, 8), self._cpus(max_units) // 2),
        }
        return {name: str(value) for name, value in settings.items()}

    def live_settings(self, max_units: float) -> dict[str, str]:
        """Return the size-dependent settings that a reload applies.

        Up to four units, the numbers of workers are stock Postgres's.
        """
        per_query = _within((2, 8), self._cpus(max_units) // 2)
        settings = {
            "effective_cache_size": f"{int(self._memory_units(max_units) * _UNIT_MB * 3 / 4)}MB",
            "max_parallel_workers": max(8, 2 * self._cpus(max_units)),
            "max_parallel_workers_per_gather": per_query,
            "max_parallel_maintenance_workers": per_query,
        }
        return {name: str(value) for name, value in settings.items()}

    def _memory_units(self, units: float) -> float:
        return min(units, self.memory_bytes / UNIT_MEMORY_BYTES)

    def _cpus(self, units: float) -> int:
        return min(int(units), self.cpus)


def outgrows(start_settings: dict[str, str], max_units: float) -> bool:
    """Return whether a server that started with these has too little memory beside its shared buffers under this limit."""
    shared_mb = int(start_settings.get("shared_buffers", "0").removesuffix("MB"))
    return shared_mb > max(SHARED_BUFFERS_MB[0], max_units * _UNIT_MB / 2)


def _within(bounds: tuple[int, int], value: int) -> int:
    return min(max(value, bounds[0]), bounds[1])
