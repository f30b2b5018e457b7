"""A process that has the programs of a compute loaded, and begins each compute_ctl as a fork of itself.

That spares a start a second of processor time, and computes share the memory that the programs take. The agent talks to it by a
socket, one message for each start; the end of the socket is its own. It has one thread and no event loop.

Invariant: it is told no secret, for every compute gets a copy of its memory.
"""

import asyncio
import contextlib
import gc
import importlib
import json
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path

from neon_services.compute_agent import log_files, sandbox
from neon_services.compute_agent.processes import name_process
from neon_services.compute_host import hangs
from neon_services.compute_host.forking import become, close_descriptors, retitle, share_objects
from neon_services.compute_host.writeback import WritebackWatch
from neon_services.ground.errors import ConfigError, NeonError
from neon_services.ground.libraries import server_version_text
from neon_services.ground.process import die_with_parent

#: A service imports no other service: these are programs that it runs. compute_ctl forks the second one itself.
COMPUTE_CTL, WALPROPOSER = "neon_services.compute.main", "neon_services.walproposer.main"
_IMPORTED_ON_FIRST_USE = ("encodings.ascii", "encodings.idna", "numpy.ma")  # else by every compute, while its client waits
_MESSAGE_BYTES = 1 << 17
_KILL_TIMEOUT_S = 1.0
_REPORTS = 3  #: the descriptor of the pipe for writeback errors, at both of its ends


@dataclass(frozen=True, slots=True)
class Start:
    """The request to start one compute_ctl."""

    directory: str  #: the directory has the endpoint's name
    postgres: str
    arguments: list[str]
    environment: dict[str, str]
    #: The control group in which it runs, in a sandbox and with its output in the journal as well as in DIRECTORY.log.
    #: Without one, the kernel asks it to stop when the agent dies.
    cgroup: str | None = None
    names_user: bool = False  #: see sandbox.enter


class Template:
    """The agent's handle of the template process."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._socket: socket.socket | None = None
        self._lock = asyncio.Lock()

    def _begin(self, *, forks: bool) -> socket.socket:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        command = [sys.executable, "-m", "neon_services.compute_agent.template"]
        environment = {**os.environ, "OPENBLAS_NUM_THREADS": "1"}  # its few threads would have to be stopped at each fork
        die_with_agent = die_with_parent(os.getpid(), "KILL")

        def prepare() -> None:
            die_with_agent()
            if forks:
                close_descriptors()  # one of them tells Popen that all is well
                retitle(command)
                become("template", main, [], environment)

        with theirs:
            self._process = subprocess.Popen(
                command, stdin=theirs.fileno(), env=environment, start_new_session=True, preexec_fn=prepare
            )
        ours.setblocking(False)
        return ours

    def prepare(self, *, forks: bool = False) -> None:
        """Start the process, so that the next compute need not wait for it.

        With ``forks`` it shares the libraries of this process, which must have no event loop and no secret yet.
        """
        if self._process is not None and self._process.poll() is not None:
            self.close()  # it was killed
        if self._socket is None:
            self._socket = self._begin(forks=forks)

    async def start(self, start: Start) -> int:
        """Start a compute_ctl, and return its pid. Raises NeonError."""
        return await asyncio.shield(self._exchange(start))  # the answer to a start that was given up is not for the next

    async def _exchange(self, start: Start) -> int:
        async with self._lock:
            self.prepare()
            assert self._socket is not None
            loop = asyncio.get_running_loop()
            try:
                await loop.sock_sendall(self._socket, json.dumps(asdict(start)).encode())
                answer = await self._answer(self._socket)
            except OSError:
                answer = b""
            if not answer:
                self.close()  # the next start has a new one
                raise NeonError("the process that starts computes has ended")
            if not answer.isdigit():
                raise NeonError(answer.decode())
            return int(answer)

    async def _answer(self, channel: socket.socket) -> bytes:
        """Wait for the template process's answer.

        Raises NeonError if the process hangs, which would block every start on this host, and OSError.
        """
        assert self._process is not None
        pid, stillness = self._process.pid, hangs.Stillness()
        answer = asyncio.create_task(asyncio.get_running_loop().sock_recv(channel, _MESSAGE_BYTES))
        while not (await asyncio.wait([answer], timeout=hangs.PERIOD_S))[0]:
            if stillness.look(pid) >= hangs.REPORT_AFTER:
                answer.cancel()
                await asyncio.wait([answer])
                self.close()
                raise NeonError("the process that starts computes has hung, and was replaced")
        return answer.result()

    def close(self) -> None:
        """End the process, and with it the computes that end with the agent."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None
        if self._process is not None:
            self._process.kill()  # a frozen one would not notice the end of its socket
            # One that waits for a disk ends later, and the subprocess module reaps it then.
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(_KILL_TIMEOUT_S)
            self._process = None


def _accompany(start: Start, output: int, reporting: int) -> int:
    """Store the compute's log and watch the writeback of its files, in a child process of its own.

    The child ends with the compute's output, so it survives the agent if the compute does. Nothing waits for its end.
    """
    os.setsid()
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # a compute that gets it too still logs its shutdown
    os.dup2(output, 0)
    os.dup2(reporting, _REPORTS, inheritable=False)
    close_descriptors(_REPORTS + 1)
    name_process("compute_log")
    journal = None
    if start.cgroup is not None:
        sandbox.drop_capabilities()
        # By a process of the agent's user: journald keeps files of at least 8 MiB for each user that writes to it.
        theirs, journal = os.pipe()
        subprocess.Popen(["systemd-cat", f"--identifier={Path(start.directory).name}"], stdin=theirs)
        os.close(theirs)
    threading.Thread(target=WritebackWatch(Path(start.directory).parent).report, args=[_REPORTS], daemon=True).start()
    log_files.relay(0, Path(f"{start.directory}.log"), journal)
    return 0


def _run(start: Start, parent: int, log: int, reports: int, main: Callable[[], int]) -> None:
    """Set up the forked child, and run compute_ctl in it."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    os.setsid()
    for descriptor, standard in ((os.open(os.devnull, os.O_RDONLY), 0), (log, 1), (log, 2)):
        os.dup2(descriptor, standard)
    os.dup2(reports, _REPORTS, inheritable=False)
    close_descriptors(_REPORTS + 1)
    if start.cgroup is None:
        die_with_parent(parent, "TERM")()
    else:
        sandbox.enter(Path(start.directory), Path(start.cgroup), names_user=start.names_user)
    name_process("compute_ctl")
    become("compute_ctl", main, [*start.arguments, f"--writeback-reports={_REPORTS}"], start.environment)


def main() -> int:
    """Run the template process."""
    program = importlib.import_module(COMPUTE_CTL)
    for name in (WALPROPOSER, *_IMPORTED_ON_FIRST_USE):
        importlib.import_module(name)
    program.build_parser()  # compiles argparse's patterns
    gc.collect()
    share_objects()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # nobody waits for children: the agent sees their end by itself
    requests = socket.socket(fileno=os.dup(0))
    own_pid = os.getpid()
    while message := requests.recv(_MESSAGE_BYTES):
        start = Start(**json.loads(message))
        with contextlib.suppress(ConfigError):  # compute_ctl says so itself
            server_version_text(start.postgres)  # asked once for all
        try:
            log_files.mark(Path(f"{start.directory}.log"))
            (output, log), (reports, reporting) = os.pipe(), os.pipe()
        except OSError as error:  # such as a full disk: computes that end with this process must not end for it
            requests.send(f"cannot open the compute's log: {error}".encode())
            continue
        pid = os.fork()
        if pid == 0:
            _run(start, own_pid, log, reports, program.main)
        os.close(log)
        os.close(reports)
        if os.fork() == 0:  # second, so that the start does not wait for it
            become("compute_log", partial(_accompany, start, output, reporting), [], dict(os.environ))
        os.close(output)
        os.close(reporting)
        requests.send(str(pid).encode())
    return 0


if __name__ == "__main__":
    sys.exit(main())
