"""A process that imports the services' libraries once, and starts each service as a fork of itself.

Importing them takes most of a service's start and of its idle memory. The server runs as the services' user and with their
environment, so a service inherits nothing from neon-local. It forks twice, which makes the service a child of neon-local.
"""

import contextlib
import gc
import importlib
import json
import os
import signal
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
    "": "aiohttp.web crc32c encodings.idna msgspec prometheus_client.core uvloop",
    "neon_services.ground.": "auth disk_gate http_access openapi remote_storage supervision",
    "neon_services.protocols.": "branch_copy catalogs collations differences extensions follow health links pgclient "
    "row_history safekeeper_messages usage",
}
#: The control plane needs none of these, so it can start while they are imported.
FOR_STORAGE = {
    "": "grpc isal.isal_zlib numpy tarfile zstandard",
    "neon_services.protocols.": "broker_client page_keys pgserver replication_stream",
    "neon_services.wal.": "control_data decoder framing record_kinds xact",
}
_MESSAGE_BYTES = 1 << 20
_ROOM_FOR_TITLES = " " * 8192  # a service's command line replaces this argument


class ForkServer:
    """neon-local's handle of the server. Call ``adopt_orphans`` before ``spawn``."""

    def __init__(self, data: Path) -> None:
        self._socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        command = [sys.executable, "-P", "-m", __name__, _ROOM_FOR_TITLES]
        tuning = {
            "OPENBLAS_NUM_THREADS": "1",  # the threads of numpy's OpenBLAS would have to be stopped at each fork
            "MALLOC_ARENA_MAX": "1",  # malloc_trim does not return the free end of another thread's heap
        }
        environment = Process("fork_server", command, data / "fork_server", tuning).environment
        with theirs:
            files = theirs.fileno(), 2, 2
            self._process = execute(command, Path("/"), environment, files, die_with_parent(os.getpid(), "KILL"))

    def load(self, modules: dict[str, str]) -> None:
        """Have the server import these modules, by package, for all later services. This does not wait for it."""
        with contextlib.suppress(ConnectionError):  # the next spawn reports the server's end
            self._socket.send(json.dumps(modules).encode())

    def spawn(self, argv: list[str], directory: Path, environment: dict[str, str], files: tuple[int, int, int]) -> Child:
        """Start the service that the name of ``argv[0]`` stands for. It dies with this process. Raises NeonError."""
        try:
            socket.send_fds(self._socket, [json.dumps([argv, str(directory), environment]).encode()], files)
            return Forked(int(self._socket.recv(32)))
        except (ConnectionError, ValueError):
            raise NeonError(f"the process that starts {Path(argv[0]).name} has ended: see its error above") from None

    def close(self) -> None:
        """End the server. The services keep running."""
        self._process.send_signal(signal.SIGKILL)  # it has nothing to save, and may still be importing
        self._process.wait()
        self._socket.close()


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


def _import(modules: dict[str, str]) -> None:
    for package, names in modules.items():
        for name in names.split():
            importlib.import_module(package + name)


def _warm_up_openssl() -> None:
    """Check a signature, because OpenSSL builds its tables at first use, and each service would have a megabyte of its own."""
    from cryptography.hazmat.primitives import serialization as forms
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    key = Ed25519PrivateKey.from_private_bytes(bytes(32))
    key.public_key().verify(key.sign(b""), b"")
    forms.load_pem_public_key(key.public_key().public_bytes(forms.Encoding.PEM, forms.PublicFormat.SubjectPublicKeyInfo))


def main() -> None:
    """Start a service for each message with descriptors, and import the modules of any other message."""
    owner, requests = os.getppid(), socket.socket(fileno=os.dup(0))
    gc.disable()
    _import(_SHARED)
    _warm_up_openssl()
    share_objects()
    while (request := socket.recv_fds(requests, _MESSAGE_BYTES, 3))[0]:
        if not request[1]:
            _import(json.loads(request[0]))
            share_objects()
            continue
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
