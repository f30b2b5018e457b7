"""Finds the processes of a Postgres, and ends what a killed compute_ctl or postmaster has left behind."""

import contextlib
import ctypes
import errno
import hashlib
import logging
import os
import re
import signal
import socket
import stat
import time
from pathlib import Path

from neon_services.compute.postgres_conf import SUPERUSER
from neon_services.compute_host.hangs import read_proc
from neon_services.ground.errors import NeonError

log = logging.getLogger(__name__)

_IPC_RMID = 0
_libc = ctypes.CDLL(None, use_errno=True)
ORPHAN_GRACE_S = 5.0
# The title may begin with cluster_name. Only the walproposer comes as the superuser by the Unix socket.
_READER_OF_WAL = re.compile(rf"postgres: (.*?: )??(archiver\b|walsender (?!{SUPERUSER} \[local\]))")


def _runs_on(pid: int, pgdata: Path) -> bool:
    """Return whether the pid is a live Postgres process of this data directory, by its executable and working directory."""
    try:
        program = Path(f"/proc/{pid}/exe").readlink().name.removesuffix(" (deleted)")
        directory = Path(f"/proc/{pid}/cwd").stat()
        here = pgdata.stat()
    except OSError:
        return False
    same_place = (directory.st_dev, directory.st_ino) == (here.st_dev, here.st_ino)
    return program in ("postgres", "postmaster") and same_place and pid != os.getpid()


def _orphan_pid(pgdata: Path) -> int | None:
    """Return the pid of this data directory's live postmaster, or None."""
    try:
        pid = int((pgdata / "postmaster.pid").read_text().split("\n", 1)[0])
    except (OSError, ValueError):
        return None
    return pid if _runs_on(pid, pgdata) else None


def end_backends(pgdata: Path) -> None:
    """Kill the backends of a killed postmaster. They notice its death only when they wait, so a long query would run on."""
    for pid in (int(path.name) for path in Path("/proc").iterdir() if path.name.isdecimal()):
        if _runs_on(pid, pgdata):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


def end_readers_of_wal(postmaster: int) -> None:
    """End the archiver and all walsenders but the walproposer's.

    A fast shutdown waits for them, and one that has to be cut short is a crash, which empties unlogged tables.
    """
    for pid in children_of(postmaster):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            title = Path(f"/proc/{pid}/cmdline").read_text(errors="replace").rstrip("\0 ")
            if _READER_OF_WAL.match(title):
                log.warning("ending %r, which holds up the shutdown", title)
                os.killpg(pid, signal.SIGTERM)  # with the archive_command


def wake_children(postmaster: int) -> None:
    """Set the latch of each. pg_partman's worker can miss the request to stop, and then sleeps for an hour."""
    for pid in children_of(postmaster):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGUSR1)


def written_bytes(postmaster: int) -> int:
    """Return how many bytes the postmaster's current children have written to files."""
    counts = (re.search(r"^wchar: (\d+)", read_proc(pid, "io"), re.MULTILINE) for pid in children_of(postmaster))
    return sum(int(count[1]) for count in counts if count)


def children_of(postmaster: int) -> list[int]:
    return [int(pid) for pid in read_proc(postmaster, f"task/{postmaster}/children").split()]


def remove_stale_socket_lock(directory: str, port: int) -> None:
    """Remove the lock file of a Unix socket on which no server listens.

    Postgres refuses to start when a power cut has emptied the file, or when it names a zombie or a reused pid.
    """
    path = Path(directory, f".s.PGSQL.{port}")
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as probe:
        is_stale = probe.connect_ex(str(path)) in (errno.ENOENT, errno.ECONNREFUSED)
    if is_stale:
        Path(f"{path}.lock").unlink(missing_ok=True)


def _remove_shared_memory(pgdata: Path) -> None:
    """Remove the System V segment of a killed postmaster.

    Postgres does so when it starts again in the same directory; ours is a new one each time.
    """
    try:
        lines = (pgdata / "postmaster.pid").read_text().split("\n")
        pid, (key, segment) = int(lines[0]), (int(word) for word in lines[6].split())
        rows = [line.split() for line in Path("/proc/sysvipc/shm").read_text().splitlines()[1:]]
    except (OSError, ValueError, IndexError):
        return
    for row in rows:  # key shmid perms size cpid lpid nattch ...
        if (int(row[0]) & 0xFFFF_FFFF, int(row[1]), int(row[4]), int(row[6])) == (key & 0xFFFF_FFFF, segment, pid, 0):
            _libc.shmctl(segment, _IPC_RMID, None)


def place_dynamic_shared_memory(pgdata: Path) -> Path | None:
    """Let ``pg_dynshmem`` lead to a directory in memory that is the same at each start, so that Postgres itself removes
    what a killed one has left. None when there is no such place: then it stays in the data directory.
    """
    place = Path("/dev/shm") / f"neon.{hashlib.sha256(str(pgdata).encode()).hexdigest()[:24]}"
    try:
        place.mkdir(mode=0o700, exist_ok=True)
        status = place.lstat()
    except OSError:
        return None
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid() or status.st_mode & 0o077:
        log.warning("%s is not a private directory of this user: dynamic shared memory stays in the data directory", place)
        return None
    (pgdata / "pg_dynshmem").rmdir()
    (pgdata / "pg_dynshmem").symlink_to(place)
    return place


def fence_orphan(pgdata: Path) -> int | None:
    """Stop a postmaster that a killed compute_ctl has left, so that the port is free and nothing writes any more.

    Its pid, or None when there was none. Raises NeonError when it cannot be stopped.
    """
    pid = _orphan_pid(pgdata)
    if pid is not None:
        log.warning("stopping the Postgres (pid %d) that an earlier run has left in %s", pid, pgdata)
        _end(pid, pgdata)
    _remove_shared_memory(pgdata)
    return pid


def _end(pid: int, pgdata: Path) -> None:
    for number in (signal.SIGQUIT, signal.SIGKILL):
        try:
            os.kill(pid, number)
        except ProcessLookupError:
            return
        deadline = time.monotonic() + ORPHAN_GRACE_S
        while time.monotonic() < deadline:
            if _orphan_pid(pgdata) != pid:
                return
            time.sleep(0.01)
    raise NeonError(f"Postgres with pid {pid}, left by an earlier run in {pgdata}, does not exit")
