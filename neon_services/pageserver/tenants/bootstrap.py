"""A new timeline from nothing: run the distribution's initdb, or take its last result, and import what it made.

Invariant: the data directory was shut down cleanly, so its files are the state at the LSN of its last checkpoint
(``initdb_lsn``): all of them become images at that LSN, and the checkpoint record that begins there is ingested as WAL. The
directory itself is kept as ``initdb.tar.zst`` in remote storage, from which the timeline could be made again.
"""

import asyncio
import hashlib
import logging
import os
import pwd
import shutil
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from neon_services import __version__
from neon_services.ground.errors import ConfigError, CorruptionError, NeonError
from neon_services.ground.ids import TenantId, TimelineId
from neon_services.ground.libraries import lib_dir
from neon_services.ground.lsn import WAL_SEGMENT_SIZE, Lsn, align_lsn, format_lsn, segment_file_name, segment_number
from neon_services.ground.postgres_majors import postgres_major
from neon_services.ground.process import give_back_free_memory
from neon_services.ground.remote_storage import RemoteStorage
from neon_services.pageserver import keys
from neon_services.pageserver.ingest.import_datadir import import_data_directory
from neon_services.pageserver.ingest.wal_ingest import WalIngest
from neon_services.pageserver.layers.remote_layout import initdb_key
from neon_services.pageserver.tenants.template import Template
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.wal import framing
from neon_services.wal.control_data import ControlFile, DBState
from neon_services.wal.decoder import WalDecoder

log = logging.getLogger(__name__)

SUPERUSER = "cloud_admin"
INITDB_TIMEOUT_S = 300
_TEMPLATE_LIFE_S = 86400
_SYSTEM_FILES = (Path("/var/lib/dpkg/status"), Path("/usr/lib/locale/locale-archive"))


class InitdbFailed(NeonError):
    """initdb ended with an error. The text is the end of what it wrote."""


async def bootstrap_timeline(
    *,
    tenant_id: TenantId,
    timeline_id: TimelineId,
    pg_version: int,
    pg_bin_dir: Path,
    work_dir: Path,
    remote: RemoteStorage | None,
    make: Callable[[Lsn], Timeline],
    templates: "Templates | None" = None,
) -> Timeline:
    """Import the result of an initdb, which runs in a temporary directory below ``work_dir``, into ``make(initdb_lsn)``.

    On return the checkpoint record is the timeline's last record; nothing is flushed. Raises InitdbFailed, ConfigError when
    there is no initdb, CorruptionError when what initdb made makes no sense.
    """
    if templates is None:
        template = await _make_template(pg_bin_dir, pg_version, work_dir, with_image=False)
    else:
        template = await templates.get(pg_bin_dir, pg_version, work_dir)
    control = template.new_control()
    timeline = make(control.checkpoint_lsn)
    await template.fill(timeline, control)
    await _ingest_checkpoint(timeline, control.checkpoint_lsn, template.checkpoint_record)
    if remote is not None:
        await remote.put(initdb_key(tenant_id, timeline_id), template.archive(control))
    return timeline


class Templates:
    """Caches one initdb template for each major version.

    A template is made again when packages change, because initdb records the system's collations and their versions.
    """

    def __init__(self) -> None:
        self._made: dict[Path, tuple[list[float], Template]] = {}
        self._making = asyncio.Lock()

    async def get(self, pg_bin_dir: Path, pg_version: int, work_dir: Path) -> Template:
        """Return the template of a major version, making it if it is missing or outdated.

        Raises the errors of ``bootstrap_timeline``.
        """
        if stored := await asyncio.to_thread(_find_stored, pg_bin_dir, pg_version):
            # Reading it again takes milliseconds, and keeping it 8 MB. A thread's heap would never give that memory back.
            return Template.parse(stored.read_bytes())
        async with self._making:
            stamp = [time.time() // _TEMPLATE_LIFE_S, *(path.stat().st_ctime for path in _inputs(pg_bin_dir))]
            if pg_bin_dir not in self._made or self._made[pg_bin_dir][0] != stamp:
                self._made[pg_bin_dir] = stamp, await _make_template(pg_bin_dir, pg_version, work_dir, with_image=True)
                give_back_free_memory()
            return self._made[pg_bin_dir][1]


def _inputs(pg_bin_dir: Path) -> list[Path]:
    """Return the files that change when the result of initdb may change."""
    return [path for path in (pg_bin_dir / "initdb", pg_bin_dir / "postgres", *_SYSTEM_FILES) if path.exists()]


def _stored_path(pg_bin_dir: Path, pg_version: int) -> Path:
    """Return the place of a template for this release and these packages.

    The name depends on the files' contents, because the layers of a container image do not keep their times.
    """
    digest = hashlib.sha256(__version__.encode())
    for path in _inputs(pg_bin_dir):
        with path.open("rb") as file:
            digest.update(hashlib.file_digest(file, "sha256").digest())
    return lib_dir() / "initdb" / f"{pg_version}-{digest.hexdigest()[:32]}"


def _find_stored(pg_bin_dir: Path, pg_version: int) -> Path | None:
    if not (lib_dir() / "initdb").exists():
        return None
    path = _stored_path(pg_bin_dir, pg_version)
    return path if path.exists() else None


async def store_template(pg_bin_dir: Path, pg_version: int) -> None:
    """Run initdb now, and keep its result beside the libraries, so that no pageserver of this installation needs to."""
    template = await _make_template(pg_bin_dir, pg_version, Path(tempfile.gettempdir()), with_image=True)
    path = _stored_path(pg_bin_dir, pg_version)
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(template.to_bytes())


async def _make_template(pg_bin_dir: Path, pg_version: int, work_dir: Path, *, with_image: bool) -> Template:
    work_dir.mkdir(parents=True, exist_ok=True)
    scratch = Path(tempfile.mkdtemp(prefix="initdb-", suffix=".___temp", dir=work_dir))
    try:
        await run_initdb(pg_bin_dir, scratch / "pgdata", pg_version)
        control, record = await asyncio.to_thread(_read_stopped_cluster, scratch / "pgdata")
        return await asyncio.to_thread(Template.read, scratch / "pgdata", pg_version, control, record, with_image)
    finally:
        await asyncio.to_thread(shutil.rmtree, scratch, ignore_errors=True)


async def run_initdb(pg_bin_dir: Path, data: Path, pg_version: int) -> None:
    """Make a data directory. As root, initdb runs as user ``postgres``: it refuses to run as root."""
    program = pg_bin_dir / "initdb"
    if not program.is_file():
        raise ConfigError(f"{program} does not exist: install Postgres {pg_version} or set pg_distrib_dir")
    arguments = ["--pgdata", str(data), "--username", SUPERUSER, "--encoding", "utf8", "--locale", "C.UTF-8"]
    arguments += ["--no-instructions", "--no-sync", "--auth", "trust", "--locale-provider", "libc"]
    if postgres_major(pg_version).initdb_enables_checksums:
        arguments.append("--no-data-checksums")  # pages made by WAL redo carry none
    user = unprivileged_user(data.parent)
    await asyncio.to_thread(_run, [str(program), *arguments], user, pg_version)


def _run(command: list[str], user: pwd.struct_passwd | None, pg_version: int) -> None:
    environment = {"PATH": os.environ.get("PATH", "/usr/bin:/bin"), "LC_ALL": "C.UTF-8", "TZ": "UTC"}
    try:
        result = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=environment,
            cwd="/",
            timeout=INITDB_TIMEOUT_S,
            user=None if user is None else user.pw_uid,
            group=None if user is None else user.pw_gid,
            extra_groups=None if user is None else [],
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise InitdbFailed(f"initdb of Postgres {pg_version} did not end within {INITDB_TIMEOUT_S} s") from None
    if result.returncode:
        tail = result.stdout.decode("utf-8", "replace").strip()[-2000:]
        raise InitdbFailed(f"initdb of Postgres {pg_version} ended with status {result.returncode}: {tail}")


def unprivileged_user(directory: Path) -> pwd.struct_passwd | None:
    """If this process is root, give the directory to the user who runs Postgres's programs, and return that user.

    Otherwise return None.
    """
    if os.geteuid() != 0:
        return None
    try:
        user = pwd.getpwnam("postgres")
    except KeyError:
        raise ConfigError("running as root without a user postgres for initdb: run the pageserver as its own user") from None
    os.chown(directory, user.pw_uid, user.pw_gid)
    return user


def _read_stopped_cluster(data: Path) -> tuple[ControlFile, bytes]:
    """Return the control file and the checkpoint record of a cleanly stopped cluster."""
    control = ControlFile.parse((data / "global/pg_control").read_bytes())
    if control.state != DBState.SHUTDOWNED:
        raise CorruptionError(f"the cluster to import was not shut down cleanly (pg_control state {control.state})")
    initdb_lsn = align_lsn(control.checkpoint_lsn)
    if control.checkpoint.redo != initdb_lsn:
        raise CorruptionError(
            f"the last checkpoint of the cluster to import is not a shutdown checkpoint: it is at {format_lsn(initdb_lsn)}, "
            f"its redo point at {format_lsn(control.checkpoint.redo)}"
        )
    return control, _read_checkpoint_record(data, initdb_lsn)


async def import_state(timeline: Timeline, data: Path, control: ControlFile, record: bytes, *, first_lsn: Lsn) -> None:
    """Import the files, then the record of the shutdown checkpoint that made them. The LSNs from ``first_lsn`` on are free."""
    await import_data_directory(timeline, data, control, first_lsn)
    await _ingest_checkpoint(timeline, control.checkpoint_lsn, record)


async def _ingest_checkpoint(timeline: Timeline, lsn: Lsn, record: bytes) -> None:
    decoder = WalDecoder(lsn, timeline.pg_version)
    try:
        await WalIngest(timeline).ingest(decoder.feed(record))
    finally:
        decoder.close()
    if timeline.last_record_lsn <= lsn:
        raise CorruptionError(f"there is no checkpoint record at {format_lsn(lsn)} in the cluster to import")


def _read_checkpoint_record(data: Path, lsn: Lsn) -> bytes:
    """The bytes of WAL from the start of the record to its end (page headers included)."""
    path = data / "pg_wal" / segment_file_name(segment_number(lsn))
    with path.open("rb") as file:
        file.seek(lsn % WAL_SEGMENT_SIZE)
        (length,) = struct.unpack("<I", file.read(4))
        if not framing.RECORD_HEADER_SIZE < length < keys.PAGE_SIZE:
            raise CorruptionError(f"there is no checkpoint record at {format_lsn(lsn)} in {path.name}")
        file.seek(lsn % WAL_SEGMENT_SIZE)
        return file.read(framing.record_end(lsn, length) - lsn)


if __name__ == "__main__":  # the Dockerfile runs this with the directory of the programs, and the major version
    asyncio.run(store_template(Path(sys.argv[1]), int(sys.argv[2])))
