"""A stock Postgres that recovers a timeline from its WAL and stops at any number of LSNs on the way.

Recovery targets cannot do that: a server that pauses at one can only end recovery then. So this one is a standby whose archive
has WAL up to the wanted LSN, and zeros after it. ``flush_at.c`` brings its pages to the disk there.

Invariant: after ``advance(lsn)`` the files have exactly the effects of all records that end at or before the LSN.
"""

import contextlib
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from neon_services.ground.lsn import WAL_SEGMENT_SIZE, Lsn, format_lsn, segment_file_name, segment_number
from neon_services.local.processes import AS_USER, give_to_services, make_directory
from neon_services.local.services import POSTGRES
from neon_services.wal.control_data import ControlFile
from tests.harness.waiting import wait_until
from tests.oracles.history.wal import Checkpoint, Wal

_SOURCE = Path(__file__).with_name("flush_at.c")


class Standby:
    """A server in ``base``; its data directory was taken where the redo of ``checkpoint`` begins."""

    def __init__(self, base: Path, data: Path, major: int, wal: Wal, checkpoint: Checkpoint) -> None:
        self.data = data
        self._wal = wal
        self._programs = POSTGRES / str(major) / "bin"
        self._log = base / "log"
        self._archive = base / "archive"
        self._position = checkpoint.redo
        make_directory(self._archive)
        library = base / "flush_at.so"
        include = subprocess.check_output([self._programs / "pg_config", "--includedir-server"], text=True).strip()
        subprocess.run(
            ["cc", "-O2", "-Wall", "-fPIC", "-shared", "-D_GNU_SOURCE", "-I", include, "-o", library, _SOURCE], check=True
        )
        control = ControlFile.parse((data / "global/pg_control").read_bytes())
        settings = {
            "dynamic_library_path": base,
            "shared_preload_libraries": library.stem,
            "listen_addresses": "",
            "unix_socket_directories": base,
            "hot_standby": "off",
            "fsync": "off",
            "dynamic_shared_memory_type": "mmap",  # a root file system may have no /dev/shm for all
            "shared_buffers": "64MB",
            "restore_command": f"mv {self._archive}/%f %p",  # each file once: it comes again when there is more in it
            "recovery_target_timeline": "current",
            "wal_retrieve_retry_interval": "20ms",
            "max_prepared_transactions": 100,  # as many as any compute of the tests
        }
        # it is read before the label is
        (data / "global/pg_control").write_bytes(replace(control, checkpoint_lsn=checkpoint.record).to_bytes())
        for path in (data / "pg_wal").glob("0*"):
            path.unlink()  # zeros in place of WAL
        (data / "postgresql.conf").write_text("".join(f"{name} = '{value}'\n" for name, value in settings.items()))
        (data / "postgresql.auto.conf").write_text("")
        (data / "standby.signal").write_text("")
        # of all labels this one does not make recovery wait for the record that ends a backup
        (data / "backup_label").write_text(
            f"START WAL LOCATION: {format_lsn(checkpoint.redo)} (file {segment_file_name(segment_number(checkpoint.redo))})\n"
            f"CHECKPOINT LOCATION: {format_lsn(checkpoint.record)}\n"
            "BACKUP METHOD: pg_rewind\nBACKUP FROM: primary\nSTART TIME: 2000-01-01 00:00:00 GMT\n"
        )
        for name in ("postgresql.conf", "postgresql.auto.conf", "standby.signal", "backup_label"):
            give_to_services(data / name)

    def start(self, lsn: Lsn) -> None:
        """Start and recover to a first LSN after the checkpoint's record."""
        self._offer(lsn)
        command = [self._programs / "pg_ctl", "-D", self.data, "-l", self._log, "-W", "start"]
        subprocess.run(command, cwd="/", check=True, stdout=subprocess.DEVNULL, **AS_USER)
        self._wait(lsn)

    def advance(self, lsn: Lsn) -> None:
        """Recover to a later LSN, the end of a record."""
        self._offer(lsn)
        self._wait(lsn)

    def stop(self) -> None:
        """End the server; its files are of no more use."""
        command = [self._programs / "pg_ctl", "-D", self.data, "-m", "immediate", "-w", "stop"]
        subprocess.run(command, cwd="/", check=False, stdout=subprocess.DEVNULL, **AS_USER)

    def _offer(self, lsn: Lsn) -> None:
        """Put WAL up to an LSN into the archive. Recovery waits for the first file: the others must be there before it."""
        self._put(self.data / "flush.target", format_lsn(lsn).encode())
        for segment in range(segment_number(lsn), segment_number(self._position) - 1, -1):
            content = self._wal.read(Lsn(segment * WAL_SEGMENT_SIZE), min(lsn, Lsn((segment + 1) * WAL_SEGMENT_SIZE)))
            if content:
                self._put(self._archive / segment_file_name(segment), content.ljust(WAL_SEGMENT_SIZE, b"\0"))
        self._position = lsn

    def _put(self, path: Path, content: bytes) -> None:
        new = path.with_name("new")
        new.write_bytes(content)
        give_to_services(new)
        new.rename(path)

    def _wait(self, lsn: Lsn) -> None:
        done = self.data / "flush.done"

        def reached() -> bool:
            if not (self.data / "postmaster.pid").exists() and self._log.exists() and "shut down" in self._log.read_text():
                raise AssertionError(f"the stock server has ended:\n{self._log.read_text()[-3000:]}")
            return done.exists() and done.read_text() == format_lsn(lsn)

        try:
            wait_until(reached, f"recovery to {format_lsn(lsn)}", 600)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self._log.read_text()[-3000:]}") from None


@contextlib.contextmanager
def running_standby(standby: Standby, first: Lsn) -> Iterator[Standby]:
    """A standby at its first LSN, stopped at the end."""
    try:
        standby.start(first)
        yield standby
    finally:
        standby.stop()
