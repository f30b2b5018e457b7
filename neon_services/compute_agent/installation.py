"""Finds out what the Postgres of this host has installed, and whether it starts with given settings.

Settings are tried on a scratch cluster that has no client's data, so a refusal disturbs no endpoint. The control plane lets
through only settings that name no command or file.
"""

import asyncio
import os
import re
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

import msgspec

from neon_services.compute_agent.sandbox import drop_capabilities
from neon_services.compute_agent.sizing import UNIT_MEMORY_BYTES, Machine
from neon_services.compute_host.postgres_messages import complaints
from neon_services.ground.http import ApiError
from neon_services.protocols.extensions import library_of, workers_of

_TIMEOUT_S = 60.0
_PRELOAD = "shared_preload_libraries"
_SENDER_TIMEOUT_MIN_MS = 10_000
#: The settings that the check's own statement needs. Postgres validates an option also when a later one replaces it.
_OVERRIDES = {
    **dict.fromkeys(("statement_timeout", "transaction_timeout", "lock_timeout"), "0"),
    "log_min_messages": "warning",
    "log_error_verbosity": "default",
    "client_encoding": "UTF8",
    "huge_pages": "off",
}
#: The preloaded library is only a loader. That of the version defines the settings, and does not reserve their prefix.
_LOAD_TIMESCALE = (
    "DO $$BEGIN EXECUTE (SELECT format('LOAD %L', name || '-' || default_version)"
    " FROM pg_available_extensions WHERE name = 'timescaledb'); END$$\n"
)


class SettingsToCheck(msgspec.Struct):
    """The body of ``POST /v1/postgres/{major}/check_settings``."""

    settings: dict[str, str]
    compute_units: float = 1.0


def _check_needs_of_computes(values: dict[str, str], libraries: list[str]) -> None:
    """Raise ApiError for settings with which Postgres starts but a compute cannot commit."""
    least = {
        "max_wal_senders": 2,  # the walproposer and its successor
        "max_replication_slots": 2,
        "max_worker_processes": 2 + workers_of(set(libraries) - {"timescaledb"}),  # a compute adds the many of that one
        "wal_sender_timeout": _SENDER_TIMEOUT_MIN_MS if values["wal_sender_timeout"] != "0" else 0,
    }
    for name, number in least.items():
        if int(values[name]) < number:
            raise ApiError(422, f"a compute needs {name} of at least {number}, not {values[name]}")


class Installation:
    """The Postgres majors that are installed below one directory."""

    def __init__(self, pg_distrib_dir: Path, scratch: Path) -> None:
        self._pg_distrib_dir = pg_distrib_dir
        self._scratch = scratch
        self._initialized: set[int] = set()
        self._lock = asyncio.Lock()

    async def libraries(self, major: int) -> dict[str, str]:
        """Return the version of each library: that of its extension, else the major. Raises ApiError."""
        output = (await asyncio.to_thread(self._run, major, "pg_config", ["--pkglibdir", "--sharedir"])).stdout
        libraries, shared = map(Path, output.splitlines())
        found = {path.stem: str(major) for path in libraries.glob("*.so")}
        for control in shared.glob("extension/*.control"):
            if control.stem in found and (version := re.search(r"default_version\s*=\s*'([^']*)'", control.read_text())):
                found[control.stem] = version[1]
        return found

    async def check(self, major: int, wish: SettingsToCheck) -> list[str]:
        """Check the settings with Postgres, and return the names of all that change only with a restart.

        Raises ApiError 422 with Postgres's reason.
        """
        for name, value in wish.settings.items():
            if not re.fullmatch(r"[A-Za-z_][\w.]*", name, re.ASCII) or re.search(r"[\0\r\n]", value):
                raise ApiError(422, f"the setting {name[:80]!r} has an invalid name, or a line break in its value")
        async with self._lock:
            return await asyncio.to_thread(self._check, major, wish)

    def _check(self, major: int, wish: SettingsToCheck) -> list[str]:
        machine = Machine.this()
        data, given = self._cluster(major), machine.start_settings(0, wish.compute_units) | wish.settings
        # A library checks its own settings only when it is loaded.
        libraries = [*given.get(_PRELOAD, "").split(","), *(library_of(name) for name in given if "." in name)]
        settings = given | {_PRELOAD: ",".join(dict.fromkeys(filter(None, libraries))), "fsync": "off"}
        options = ["-D", str(data), *(f"-c{name}={value}" for name, value in settings.items())]

        # This form makes the postmaster's checks of settings against each other, and allocates nothing.
        sized = self._postgres(major, ["-C", "shared_memory_size", *options])
        memory = min(wish.compute_units * UNIT_MEMORY_BYTES, machine.memory_bytes)
        if int(sized) << 20 > memory:
            raise ApiError(422, f"they need {int(sized)} MB of shared memory, and the endpoint has {int(memory) >> 20} MB")
        if given.get("huge_pages", "try").lower() not in ("try", "off"):
            self._postgres(major, ["--check", *options])

        listing = data / "settings.tsv"
        listing.unlink(missing_ok=True)
        query = f"COPY (SELECT lower(name), setting, context FROM pg_catalog.pg_settings) TO $path${listing}$path$\n"
        overrides = [f"-c{name}={value}" for name, value in _OVERRIDES.items() if name in given]
        of_timescale = {name.lower() for name in given if library_of(name.lower()) == "timescaledb" and "." in name}
        self._postgres(major, ["--single", *options, *overrides, "postgres"], _LOAD_TIMESCALE * bool(of_timescale) + query)
        rows = [line.split("\t") for line in listing.read_text(errors="replace").split("\n") if line]
        if unknown := of_timescale.difference(name for name, *_ in rows):
            raise ApiError(422, f'TimescaleDB has no setting "{min(unknown)}"')
        _check_needs_of_computes({name: value for name, value, _ in rows}, libraries)
        return [name for name, _, context in rows if context == "postmaster"]

    def _cluster(self, major: int) -> Path:
        data = self._scratch / str(major)
        if major not in self._initialized or not data.exists():
            shutil.rmtree(data, ignore_errors=True)  # an earlier agent may have left it in any state
            self._scratch.mkdir(mode=0o700, exist_ok=True)
            arguments = ["--pgdata", str(data), "--username=check", "--auth=reject", "--locale=C.UTF-8", "--no-sync"]
            done = self._run(major, "initdb", arguments)
            if done.returncode:
                raise ApiError(503, f"settings cannot be checked, because initdb fails: {done.stderr.strip()[-500:]}")
            self._initialized.add(major)
        return data

    def _postgres(self, major: int, arguments: Sequence[str], statements: str = "") -> str:
        """Run postgres and return its output.

        A library reports a bad setting only by a warning, so a warning also raises ApiError.
        """
        done = self._run(major, "postgres", arguments, statements)
        if (reason := complaints(done.stderr)) or done.returncode:
            raise ApiError(422, reason or f"postgres ended with status {done.returncode}: {done.stderr.strip()[-500:]}")
        return done.stdout

    def _run(self, major: int, program: str, arguments: Sequence[str], given: str = "") -> subprocess.CompletedProcess[str]:
        path = self._pg_distrib_dir / str(major) / "bin" / program
        try:
            return subprocess.run(
                [str(path), *arguments],
                input=given,
                capture_output=True,
                text=True,
                errors="replace",
                cwd="/",
                env={"PATH": os.defpath, "LC_ALL": "C.UTF-8", "TZ": "UTC"},
                timeout=_TIMEOUT_S,
                preexec_fn=drop_capabilities,
                check=False,
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            self._initialized.discard(major)
            raise ApiError(503, f"{path} does not work: {error}") from error
