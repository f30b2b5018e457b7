"""A process that imports the services' libraries once, and starts each service as a fork of itself.

Importing them takes most of a service's start and of its idle memory. The server runs as the services' user and with their
environment, so a service inherits nothing from neon-local. It forks twice, which makes the service a child of neon-local.
"""

import gc
import importlib
import json
import os
import socket
import sys
from functools import partial
from pathlib import Path
from typing import NoReturn

from neon_services.compute_host.forking import become, close_descriptors, retitle, share_objects
from neon_services.ground import linux
from neon_services.ground.errors import NeonError
from neon_services.ground.process import die_with_parent, name_thread
from neon_services.local.processes import Child, Forked, Process, execute, wait_for_end

#: What several services import. No module of a service may be here, because its metrics would appear in all services.
_SHARED = {
    "": "aiohttp.web crc32c grpc isal.isal_zlib msgspec numpy prometheus_client.core tarfile uvloop zstandard",
    "neon_services.ground.": "auth disk_gate http_access openapi remote_storage supervision",
    "neon_services.protocols.": "branch_copy broker_client catalogs collations differences extensions follow health links "
    "page_keys pgclient pgserver replication_stream row_history safekeeper_messages usage",
    "neon_services.wal.": "control_data decoder framing record_kinds xact",
}
_MESSAGE_BYTES = 1 << 20
_ROOM_FOR_TITLES = " " * 8192  # a service's command line replaces this argument


class ForkServer:
    """neon-local's handle of the server. Call ``adopt_orphans`` first."""

    def __init__(self, data: Path) -> None:
        self._socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        command = [sys.executable, "-P", "-m", __name__, _ROOM_FOR_TITLES]
        # The threads of numpy's OpenBLAS would have to be stopped at each fork.
        environment = Process("fork_server", command, data / "fork_server", {"OPENBLAS_NUM_THREADS": "1"}).environment
        with theirs:
            files = theirs.fileno(), 2, 2
            self._process = execute(command, Path("/"), environment, files, die_with_parent(os.getpid(), "KILL"))

    def spawn(self, argv: list[str], directory: Path, environment: dict[str, str], files: tuple[int, int, int]) -> Child:
        """Start the service that the name of ``argv[0]`` stands for. It dies with this process. Raises NeonError."""
        try:
            socket.send_fds(self._socket, [json.dumps([argv, str(directory), environment]).encode()], files)
            return Forked(int(self._socket.recv(32)))
        except (ConnectionError, ValueError):
            raise NeonError(f"the process that starts {Path(argv[0]).name} has ended: see its error above") from None

    def close(self) -> None:
        """End the server. The services keep running."""
        self._socket.close()
        self._process.wait()


def _run(argv: list[str], directory: str, owner: int, go_between: int) -> int:
    """Set up the forked child, and run the service in it."""
    wait_for_end(go_between)  # the kernel would otherwise send the signal when that one ends
    die_with_parent(owner, "KILL")()
    close_descriptors()
    os.setsid()
    os.chdir(directory)
    name = Path(argv[0]).name
    name_thread(name)
    retitle([sys.executable, *argv])
    gc.disable()  # a collection would find nothing among the modules
    program = importlib.import_module(f"neon_services.{name}.main")
    gc.freeze()
    gc.enable()
    code: int = program.main()
    return code


def _fork_again(message: bytes, files: list[int], owner: int, answer: int) -> NoReturn:
    argv, directory, environment = json.loads(message)
    go_between = linux.pidfd_open(os.getpid())
    if pid := os.fork():
        os.write(answer, b"%d" % pid)
        os._exit(0)
    for standard, descriptor in enumerate(files):
        os.dup2(descriptor, standard)
    become(argv[0], partial(_run, argv, directory, owner, go_between), argv[1:], environment)


def main() -> None:
    """Start a service for each message, until neon-local closes the socket."""
    owner, requests = os.getppid(), socket.socket(fileno=os.dup(0))
    gc.disable()
    for package, names in _SHARED.items():
        for name in names.split():
            importlib.import_module(package + name)
    share_objects()
    while (request := socket.recv_fds(requests, _MESSAGE_BYTES, 3))[0]:
        reader, writer = os.pipe()
        if (go_between := os.fork()) == 0:
            _fork_again(request[0], request[1], owner, writer)
        for descriptor in (*request[1], writer):
            os.close(descriptor)
        os.waitpid(go_between, 0)  # only now is the service a child of neon-local
        requests.send(os.read(reader, 32))
        os.close(reader)


if __name__ == "__main__":
    main()
    os._exit(0)  # neon-local waits, and unloading the libraries takes a tenth of a second
