"""The stopped clusters that scripts start from: fresh from initdb, or with counters just below a boundary.

Invariant: a cluster with moved counters is one that Postgres could have reached by itself. Counters move in hops of less than
2^31, every database is frozen after each hop, and no SLRU segment of an earlier hop is left.
"""

import asyncio
import subprocess
from dataclasses import astuple
from pathlib import Path

from neon_services.local.processes import AS_USER, give_to_services, make_directory
from neon_services.local.services import POSTGRES
from neon_services.pageserver.tenants.bootstrap import run_initdb
from neon_services.protocols.slru_pages import multixact_offsets_per_page, segment_path
from tests.oracles.differential.script import Start

PAGE_BYTES, PAGES_PER_SEGMENT = 8192, 32
XIDS_PER_PAGE, MULTIXACTS_PER_PAGE, MEMBERS_PER_PAGE = 32768, 2048, 1636
_HOP = 1_500_000_000


class InitialClusters:
    """Makes each cluster once, below a directory."""

    def __init__(self, directory: Path, major: int) -> None:
        self._directory, self._major = directory, major
        self._programs = POSTGRES / str(major) / "bin"
        make_directory(directory)

    def get(self, start: Start | None) -> Path:
        """The data directory. The caller must not change it."""
        data = self._directory / ("initdb" if start is None else "-".join(map(str, astuple(start))))
        if data.exists():
            return data
        if start is None:
            asyncio.run(run_initdb(self._programs, data, self._major))
            return data
        subprocess.run(["cp", "-a", self.get(_previous_hop(start)), data], check=True)
        self._freeze(data)
        self._move_counters(data, start)
        self._freeze(data)
        return data

    def _freeze(self, data: Path) -> None:
        for database in ("template0", "template1", "postgres"):
            self._run("postgres", "--single", "-F", "-D", data, "-c", "exit_on_error=on", database, stdin="vacuum freeze\n")

    def _move_counters(self, data: Path, start: Start) -> None:
        counters = ["-x", start.xid, "-u", start.xid, "-m", f"{start.multixact},{start.multixact}", "-O", start.offset]
        self._run("pg_resetwal", *counters, "-o", start.oid, "-D", data)
        pages = {
            "pg_xact": start.xid // XIDS_PER_PAGE,
            "pg_multixact/offsets": start.multixact // multixact_offsets_per_page(self._major),
            "pg_multixact/members": start.offset // MEMBERS_PER_PAGE,
        }
        for name, page in pages.items():
            for stale in (data / name).iterdir():
                stale.unlink()
            segment = data / segment_path(name, page // PAGES_PER_SEGMENT, self._major)
            segment.write_bytes(bytes((page % PAGES_PER_SEGMENT + 1) * PAGE_BYTES))  # a start reads the current page
            give_to_services(segment)

    def _run(self, program: str, *arguments: object, stdin: str = "") -> None:
        command = [str(self._programs / program), *map(str, arguments)]
        done = subprocess.run(command, input=stdin, capture_output=True, text=True, cwd="/", check=False, **AS_USER)
        assert done.returncode == 0 and "WARNING" not in done.stderr, f"{' '.join(command)}:\n{done.stderr[-3000:]}"


def _previous_hop(start: Start) -> Start | None:
    """The cluster from which ``start`` is one hop away. Few are different, so that scripts share them."""
    xid, multixact = ((value - 1) // _HOP * _HOP for value in (start.xid, start.multixact))
    return Start(xid or 10_000, multixact or 1, 1, 16384) if xid or multixact else None
