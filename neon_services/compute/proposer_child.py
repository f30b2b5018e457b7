"""The ``walproposer`` child process: started before anything else, spoken to in JSON lines.

Invariant: once it has said ``fatal`` or has ended without being asked to, no commit can be acknowledged any more, so the
compute must end.
"""

import asyncio
import contextlib
import json
import logging
import os
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NoReturn

from neon_services.compute.spec import ComputeSpec
from neon_services.compute_host.forking import become, close_descriptors
from neon_services.ground.errors import NeonError
from neon_services.ground.lsn import Lsn, format_lsn, parse_lsn
from neon_services.ground.process import die_with_parent
from neon_services.ground.units import parse_duration_ms

log = logging.getLogger(__name__)

_MODULE = "neon_services.walproposer.main"
KILL_AFTER_S = 5.0
APPENDED_FILE = "neon.appended"  # in the data directory, which nobody else may read


class ProposerFailed(NeonError):
    """The walproposer cannot go on; the text says why."""


# Neon's settings of the walproposer, which there is a part of Postgres: milliseconds, or a number with a unit
_TIMEOUTS = {
    "neon.safekeeper_connect_timeout": "connect_timeout_ms",
    "neon.safekeeper_reconnect_timeout": "reconnect_timeout_ms",
}


def config_of(spec: ComputeSpec, pg_version: int, positions_file: Path) -> dict[str, Any]:
    """Return the walproposer's configuration. Raises ConfigError for a setting that is no duration."""
    timeouts: dict[str, int] = {}
    for setting, key in _TIMEOUTS.items():
        value = spec.setting(setting)
        if value is not None:
            what = f"spec.cluster.settings: {setting}"
            timeouts[key] = int(value) if value.isdecimal() else parse_duration_ms(value, what=what)
    conninfo = spec.setting("neon.safekeeper_conninfo_options")
    return {
        **timeouts,
        **({"safekeeper_conninfo_options": conninfo} if conninfo else {}),
        "tenant_id": str(spec.ttid.tenant_id),
        "timeline_id": str(spec.ttid.timeline_id),
        "safekeepers": list(spec.safekeepers),
        "generation": spec.safekeepers_generation,
        "pg_version": pg_version,
        "system_id": None,
        "positions_file": str(positions_file),
    }


class ProposerProgram:
    """Launches the walproposer process.

    Where the program is loaded in this process, it is forked right here, before there is an event loop, and then waits for its
    arguments. Importing it would take longer than the election.
    """

    def __init__(self, command: Sequence[str] = ()) -> None:
        """Fork the walproposer if it is loaded. ``command`` names another program than that of this installation."""
        self._command = [*command] or [sys.executable, "-m", _MODULE]
        self._forked = None if command or _MODULE not in sys.modules else self._popen(self._wait_and_run)

    @classmethod
    def to_execute(cls) -> "ProposerProgram":
        """Return a launcher that executes a new interpreter, for a process with an event loop, which must not be forked."""
        return cls([sys.executable, "-m", _MODULE])

    def discard(self) -> None:
        """Kill the forked process, if any, because no walproposer will be started."""
        if self._forked is not None:
            self._forked.kill()
            self._forked.communicate()

    def start(self, arguments: list[str], environment: dict[str, str]) -> "subprocess.Popen[bytes]":
        """Start the walproposer, and return its process."""
        if self._forked is None:
            return self._popen(die_with_parent(os.getpid(), "KILL"), arguments, environment)
        _write_line(self._forked, [arguments, environment])
        return self._forked

    def _popen(
        self, prepare: Callable[[], None], arguments: Sequence[str] = (), environment: dict[str, str] | None = None
    ) -> "subprocess.Popen[bytes]":
        return subprocess.Popen(
            [*self._command, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=environment,
            start_new_session=True,
            preexec_fn=prepare,
        )

    @staticmethod
    def _wait_and_run() -> NoReturn:
        """Wait in the forked child for the arguments, and run the walproposer to its end. Popen never reaches its exec."""
        die_with_parent(os.getppid(), "KILL")()
        close_descriptors()  # one of them tells Popen that all is well
        line = b""
        while not line.endswith(b"\n"):
            line += os.read(0, 65536) or os._exit(0)
        become("walproposer", sys.modules[_MODULE].main, *json.loads(line))


def _write_line(process: "subprocess.Popen[bytes]", value: Any) -> None:
    assert process.stdin is not None
    with contextlib.suppress(BrokenPipeError):  # it has ended, and its last events say why
        process.stdin.write(json.dumps(value).encode() + b"\n")
        process.stdin.flush()


class ProposerChild:
    """One run of the walproposer process."""

    def __init__(self, on_commit: Callable[[Lsn], None]) -> None:
        self._on_commit = on_commit
        self._process: subprocess.Popen[bytes] | None = None
        self._reader: asyncio.Task[None] | None = None
        loop = asyncio.get_running_loop()
        self._ready: asyncio.Future[Lsn] = loop.create_future()
        self._attached: asyncio.Future[None] = loop.create_future()
        self._fetched: asyncio.Future[tuple[str | None, bool]] = loop.create_future()
        self._stopped: asyncio.Future[Lsn] = loop.create_future()
        self._appended: asyncio.Future[None] = loop.create_future()
        self.term = 0  # in which it was elected
        self.donor_term = 0  # of whoever led before it, and wrote the end of the log
        self.retry = False  # it has ended, and a new election is in order: nobody is known to lead instead
        self.reason: str | None = None
        #: The walproposer has given way to another compute.
        self.superseded = False
        #: Done when the process has ended, whatever the reason.
        self.ended: asyncio.Future[int] = loop.create_future()

    async def start(self, program: ProposerProgram, config_path: Path, environment: dict[str, str]) -> None:
        """Start the walproposer, which begins its election at once."""
        self._process = program.start(["--config", str(config_path)], environment)
        loop = asyncio.get_running_loop()
        self._lines = asyncio.StreamReader()
        await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(self._lines), self._process.stdout)
        self._reader = loop.create_task(self._read())

    @property
    def pid(self) -> int | None:
        """Return the walproposer's pid, or None unless it runs."""
        return None if self._process is None or self.ended.done() else self._process.pid

    async def _read(self) -> None:
        process = self._process
        assert process is not None
        async for line in self._lines:
            try:
                event = json.loads(line)
                self._handle(event)
            except (ValueError, KeyError, TypeError) as error:
                log.error("walproposer sent %r, which cannot be parsed: %s", line[:200], error)
        code = await asyncio.to_thread(process.wait)
        if self.reason is None:
            self.reason = f"walproposer ended with exit code {code}"
        self.ended.set_result(code)
        for waiting in (self._ready, self._attached, self._fetched, self._stopped, self._appended):
            if not waiting.done():
                waiting.set_exception(ProposerFailed(self.reason))
                waiting.exception()  # nobody may be waiting: that is no error

    def _handle(self, event: dict[str, Any]) -> None:
        kind = event["event"]
        if kind == "commit":
            self._on_commit(parse_lsn(event["lsn"]))
        elif kind == "elected":
            self.term, self.donor_term = int(event["term"]), int(event["donor_term"])
            log.info("elected with term %s, the log ends at %s", event["term"], event["start_lsn"])
        elif kind == "ready" and not self._ready.done():
            self._ready.set_result(parse_lsn(event["lsn"]))
        elif kind == "attached":
            if not self._attached.done():
                self._attached.set_result(None)
        elif kind == "fetched":
            self._fetched.set_result((event.get("error"), event.get("is_gone", False)))
        elif kind == "appended":
            if not self._appended.done():
                self._appended.set_result(None)
        elif kind == "refused":
            if not self._appended.done():
                self._appended.set_exception(ProposerFailed(event["reason"]))
        elif kind == "stopped" and not self._stopped.done():
            self._stopped.set_result(parse_lsn(event["lsn"]))
        elif kind == "fatal":
            self.reason, self.retry = str(event["reason"]), bool(event.get("retry"))
            self.superseded = event.get("superseded", False)

    def _send(self, command: dict[str, Any]) -> None:
        if self._process is None or self.ended.done():
            raise ProposerFailed(self.reason or "walproposer is not running")
        _write_line(self._process, command)

    async def ready(self) -> Lsn:
        """Wait until the walproposer is elected and a quorum has its WAL, and return the end of committed WAL.

        Raises ProposerFailed.
        """
        lsn = await asyncio.shield(self._ready)
        if lsn == 0:
            raise ProposerFailed("the safekeepers have no WAL of this timeline: create the timeline first")
        return lsn

    async def attach(self, host: str, port: int, user: str, start_lsn: Lsn) -> None:
        """Tell the walproposer to stream Postgres's WAL from ``start_lsn`` on, and wait until it does.

        Raises ProposerFailed.
        """
        self._send({"command": "attach", "host": host, "port": port, "user": user, "start_lsn": format_lsn(start_lsn)})
        await asyncio.shield(self._attached)

    async def fetch(self, start_lsn: Lsn, end_lsn: Lsn, directory: Path) -> tuple[str | None, bool]:
        """Tell the walproposer to write old WAL into files.

        Return why that failed (or None), and whether that WAL is gone. Raises ProposerFailed.
        """
        self._fetched = asyncio.get_running_loop().create_future()
        lsns = {"start_lsn": format_lsn(start_lsn), "end_lsn": format_lsn(end_lsn)}
        self._send({"command": "fetch", **lsns, "directory": str(directory)})
        return await asyncio.shield(self._fetched)

    async def append(self, start_lsn: Lsn, wal: bytes, directory: Path) -> None:
        """Pass our own WAL to the walproposer through a file in this directory, and wait until a quorum has it.

        Raises NeonError, OSError.
        """
        self._appended = asyncio.get_running_loop().create_future()
        path = directory / APPENDED_FILE
        try:
            path.write_bytes(wal)
            self._send({"command": "append", "start_lsn": format_lsn(start_lsn), "path": str(path)})
            await self._appended
        finally:
            path.unlink(missing_ok=True)

    async def stop(self, timeout_s: float) -> Lsn | None:
        """Give the walproposer a limited time to commit what it has, and stop it.

        Return the last committed LSN, or None if the walproposer cannot say.
        """
        try:
            self._send({"command": "stop", "timeout_s": timeout_s})
            async with asyncio.timeout(timeout_s + KILL_AFTER_S):
                return await asyncio.shield(self._stopped)
        except (ProposerFailed, TimeoutError, ConnectionError) as error:
            log.warning("no final LSN from walproposer: %s", str(error) or type(error).__name__)
            return None
        finally:
            await self.kill()

    async def kill(self) -> None:
        """Kill the walproposer and reap it."""
        process = self._process
        if process is None:
            return
        if process.stdin is not None:
            with contextlib.suppress(BrokenPipeError):
                process.stdin.close()
        try:
            async with asyncio.timeout(KILL_AFTER_S):
                await asyncio.shield(self.ended)
        except TimeoutError:
            process.kill()
            await asyncio.shield(self.ended)
