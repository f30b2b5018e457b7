"""An existing Postgres becomes a timeline: from a base backup with its WAL, in one tar, as pg_basebackup writes it.

Invariant: what is imported is what Postgres itself recovers from the backup. It is read only after the server of its major has
replayed the backup's WAL and has shut down cleanly, and only then does the timeline exist.

Of the old server stay behind: configuration, replication slots, the contents of unlogged tables, and its WAL. The timeline
begins behind the WAL's end with a shutdown checkpoint of its own, on Postgres's first timeline, whatever the old one was.
"""

import asyncio
import contextlib
import dataclasses
import logging
import os
import pwd
import re
import shutil
import subprocess
import tempfile
from collections.abc import AsyncIterator, Callable
from pathlib import Path

from neon_services.ground.errors import NeonError
from neon_services.ground.lsn import LONG_PAGE_HEADER, WAL_SEGMENT_SIZE, Lsn, format_lsn
from neon_services.ground.postgres_majors import postgres_major
from neon_services.pageserver.tenants.bootstrap import SUPERUSER, import_state, unprivileged_user
from neon_services.pageserver.tenants.import_checks import BackupChecks
from neon_services.pageserver.tenants.timelines import TimelineFactory
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.wal import framing
from neon_services.wal.control_data import ControlFile, DBState

log = logging.getLogger(__name__)

IMPORT_LSNS = 1 << 20  # in front of the checkpoint: one for each piece of data, so that layers can end between them
_MAKE_SUPERUSER = f"""\
do $$begin if not exists (select from pg_roles where rolname = '{SUPERUSER}') then \
create role {SUPERUSER} login superuser createdb createrole replication bypassrls; end if; end$$
select 'has postgres' as found from pg_database where datname = 'postgres'
"""


class ImportRefused(NeonError):
    """The backup cannot become a timeline."""


async def import_basebackup(
    content: AsyncIterator[bytes],
    *,
    pg_bin_dir: Callable[[int], Path],
    work_dir: Path,
    make: TimelineFactory,
    checks: BackupChecks | None = None,
) -> Timeline:
    """Unpack a base backup below ``work_dir``, recover it, and import it into the timeline that ``make`` makes.

    Raises ImportRefused, CorruptionError, OSError.
    """
    work_dir.mkdir(parents=True, exist_ok=True)
    scratch = Path(tempfile.mkdtemp(prefix="import-", suffix=".___temp", dir=work_dir))
    try:
        data = scratch / "pgdata"
        data.mkdir(mode=0o700)
        user = unprivileged_user(scratch)
        await _unpack(content, data, user)
        data.chmod(0o700)  # an archive of "." brings its own mode, which Postgres may refuse
        major = _major(data)
        program = pg_bin_dir(major) / "postgres"
        if not program.is_file():
            raise ImportRefused(f"the backup is of Postgres {major}: install that on this pageserver's host ({program})")
        await asyncio.to_thread(_recover, program, data, user, checks)
        control, record = own_checkpoint(ControlFile.parse((data / "global/pg_control").read_bytes()))
        lsn = control.checkpoint_lsn
        timeline = make(lsn, first_lsn=Lsn(lsn - IMPORT_LSNS), pg_version=major)
        await import_state(timeline, data, control, record, first_lsn=Lsn(lsn - IMPORT_LSNS))
        log.info("timeline %s: imported a backup of Postgres %d, it begins at %s", timeline, major, format_lsn(lsn))
        return timeline
    finally:
        await asyncio.to_thread(shutil.rmtree, scratch, ignore_errors=True)


async def _unpack(content: AsyncIterator[bytes], data: Path, user: pwd.struct_passwd | None) -> None:
    with tempfile.TemporaryFile() as complaints:
        command = ["tar", "-x", "--no-same-owner", "-C", str(data)]
        tar = await asyncio.to_thread(subprocess.Popen, command, stdin=subprocess.PIPE, stderr=complaints)
        assert tar.stdin is not None
        try:
            # tar may end before its input does: at the archive's end mark, or with an error that it names
            with contextlib.suppress(BrokenPipeError), tar.stdin:
                async for piece in content:
                    await asyncio.to_thread(tar.stdin.write, piece)
        finally:
            status = await asyncio.to_thread(tar.wait)
        complaints.seek(0)
        text = complaints.read().decode("utf-8", "replace").strip()
    if status:
        raise ImportRefused(f"the backup cannot be unpacked: {text[-500:]}")
    if user is not None:
        await asyncio.to_thread(subprocess.run, ["chown", "-R", f"{user.pw_uid}:{user.pw_gid}", str(data)], check=True)


def _major(data: Path) -> int:
    try:
        major = int((data / "PG_VERSION").read_text())
    except (OSError, ValueError):
        raise ImportRefused(
            "the backup is not a data directory: send the output of pg_basebackup --format=tar --wal-method=fetch --pgdata=-"
        ) from None
    if not (data / "global/pg_control").is_file():
        raise ImportRefused("the backup is incomplete, it has no global/pg_control: see the errors of pg_basebackup")
    if any((data / "pg_tblspc").iterdir()):
        raise ImportRefused(
            "the backup has tablespaces, and only pg_default can be stored: move their contents to pg_default first"
        )
    return major


def _recover(program: Path, data: Path, user: pwd.struct_passwd | None, checks: BackupChecks | None) -> None:
    """Let Postgres replay the WAL, add the role and the database that computes connect with, and shut down."""
    if checks is not None:
        checks.read_configuration(data)
    control = ControlFile.parse((data / "global/pg_control").read_bytes())
    for name in ("postgresql.auto.conf", "postmaster.pid", "standby.signal", "recovery.signal"):
        (data / name).unlink(missing_ok=True)
    for slot in (data / "pg_replslot").iterdir():
        shutil.rmtree(slot)
    (data / "postgresql.conf").write_text("")
    settings = {
        "max_prepared_transactions": control.max_prepared_xacts,
        "max_locks_per_transaction": control.max_locks_per_xact,
        "max_connections": control.max_connections,  # these three size the lock table, which prepared transactions fill
        "min_wal_size": 2 * control.xlog_seg_size >> 20,
        "max_wal_size": max(1024, 2 * control.xlog_seg_size >> 20),
        "track_commit_timestamp": control.track_commit_timestamp,
        postgres_major(_major(data)).origins_setting: 0xFFFF,  # as many as have an ID: pg_control does not record the limit
        "fsync": False,  # what this leaves behind is read once
    }
    options = [f"-c{name}={str(value).lower()}" for name, value in settings.items()]
    command = [str(program), "--single", "-D", str(data), *options, "template1"]
    if 'found = "has postgres"' not in _run_single_user(command, _MAKE_SUPERUSER, user):
        _run_single_user(command, "create database postgres\n", user)
    # With ssl, pg_hba_file_rules takes the lines for TLS as valid.
    plain = [*command[:-1], "-cssl=on", "-cjit=off", "--"]
    if checks is not None and (refusal := checks.apply(data, lambda name, text: _run_single_user([*plain, name], text, user))):
        raise ImportRefused(refusal)


def _run_single_user(command: list[str], statements: str, user: pwd.struct_passwd | None) -> str:
    done = subprocess.run(
        command,
        input=statements.encode(),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        cwd="/",
        env={"PATH": os.environ.get("PATH", "/usr/bin:/bin"), "LC_ALL": "C.UTF-8", "TZ": "UTC"},
        user=None if user is None else user.pw_uid,
        group=None if user is None else user.pw_gid,
        extra_groups=None if user is None else [],
        check=False,
    )
    text = done.stdout.decode("utf-8", "replace").strip()
    if done.returncode or "ERROR:" in text:
        raise ImportRefused(_why_not_recovered(text))
    return text


def _why_not_recovered(output: str) -> str:
    if locale := re.search(r'initialized with LC_\w+ "(.*?)"', output):
        return f"the pageserver's host lacks the backup's locale {locale[1]}: add it to postgres_locales and run site.yml"
    cause = " ".join(re.findall(r"(?:ERROR|FATAL|PANIC|DETAIL): +(.*)", output)) or output
    hint = " (was its WAL fetched, too?)" if "checkpoint record" in cause or "WAL ends" in cause else ""
    return f"Postgres cannot recover the backup{hint}: {cause[-1000:]}"


def own_checkpoint(control: ControlFile) -> tuple[ControlFile, bytes]:
    """A shutdown checkpoint behind the old server's WAL, and its record."""
    if control.state != DBState.SHUTDOWNED:
        raise ImportRefused(f"Postgres did not shut down cleanly after recovery (pg_control state {control.state})")
    lsn = Lsn((control.checkpoint_lsn // WAL_SEGMENT_SIZE + 2) * WAL_SEGMENT_SIZE + LONG_PAGE_HEADER)
    checkpoint = dataclasses.replace(control.checkpoint, redo=lsn, tli=framing.TLI, prev_tli=framing.TLI)
    record = framing.build_shutdown_checkpoint_record(checkpoint.to_bytes(), prev_lsn=0)
    record += bytes(-len(record) % 8)
    own = dataclasses.replace(
        control,
        checkpoint_lsn=lsn,
        checkpoint=checkpoint,
        xlog_seg_size=WAL_SEGMENT_SIZE,
        data_checksum_version=0,  # pages made by WAL redo carry none
    )
    return own, record
