"""``compute_ctl --upgrade-pgbin``: makes a timeline of a newer major from the one at the specification's LSN, and ends.

It runs in an endpoint's sandbox, because pg_upgrade runs the code of extensions and of the database's owner. It changes nothing
of the old timeline, and the new one exists only when all has succeeded.
"""

import asyncio
import logging
import time
from pathlib import Path
from subprocess import PIPE

import psycopg

from neon_services.compute.datadir.pageserver_client import connect
from neon_services.compute.jobs.pg_upgrade import Objection, PgUpgrade
from neon_services.compute.spec import ComputeSpec
from neon_services.ground.errors import ConfigError, NeonError
from neon_services.ground.lsn import format_lsn
from neon_services.protocols.major_upgrade import INHERITED, OUTCOME_FILE, STORED_FILE, Outcome

log = logging.getLogger(__name__)

_PIECE_BYTES = 1 << 20


class UpgradeJob:
    """One run of the major upgrade job."""

    def __init__(self, spec: ComputeSpec, work: Path, old_postgres: Path, new_postgres: Path) -> None:
        """Prepare the job. Raises ConfigError if the specification lacks the upgrade or a static LSN."""
        if spec.static_lsn is None or spec.upgrade is None:
            raise ConfigError('--upgrade-pgbin needs spec.upgrade, and spec.mode {"Static": "LSN"}')
        self._spec, self._target, self._work = spec, spec.upgrade, work
        self._source = f"{spec.ttid.timeline_id} {format_lsn(spec.static_lsn)}"
        self._upgrade = PgUpgrade(work, old_postgres, new_postgres)

    async def run(self, privileged_role: str) -> int:
        """Run the upgrade, write its outcome beside the work directory, and return the exit code."""
        self._work.mkdir(mode=0o700)
        outcome, began = Outcome(), time.monotonic()
        try:
            await self._fetch()
            placeholders = {file.st_ino for file in map(Path.stat, self._upgrade.old.data.glob("base/*/*")) if not file.st_size}
            log.info("fetched the catalogs after %.1f s", time.monotonic() - began)
            settings = {option.name: option.value for option in self._spec.settings}
            await self._upgrade.run(privileged_role, in_place=self._target.in_place, settings=settings)
            log.info("pg_upgrade has ended after %.1f s", time.monotonic() - began)
            await self._store(placeholders)
            log.info("timeline %s is stored after %.1f s", self._target.timeline_id, time.monotonic() - began)
        except (NeonError, OSError, psycopg.Error) as error:
            outcome = Outcome(str(error).strip() or type(error).__name__, isinstance(error, Objection | psycopg.Error))
            log.error("%s", outcome.problem)
        finally:
            self._upgrade.stop_servers()
        self._work.with_name(OUTCOME_FILE).write_bytes(outcome.encode())
        return int(bool(outcome.problem))

    async def _fetch(self) -> None:
        spec, data = self._spec, self._upgrade.old.data
        data.mkdir(mode=0o700)
        client = await connect(spec.pageserver, spec.ttid, spec.storage_auth_token)
        with data.with_suffix(".tar").open("wb") as tar:
            try:
                async for piece in client.copy_out(f"fullbackup {spec.ttid.tenant_id} {self._source} --catalogs"):
                    tar.write(piece)
            finally:
                client.close()
        unpacking = await asyncio.create_subprocess_exec("tar", "-xf", tar.name, "-C", data, stderr=PIPE)
        _, complaint = await unpacking.communicate()
        if unpacking.returncode:
            raise NeonError(f"cannot unpack the catalogs: {complaint[-500:].decode(errors='replace')}")
        Path(tar.name).unlink()

    async def _store(self, placeholders: set[int]) -> None:
        spec, new = self._spec, self._upgrade.new
        own, transferred = _sort_out(new.data, placeholders)
        client = await connect(spec.pageserver, spec.ttid, spec.storage_auth_token)
        try:
            await client.start_copy_both(f"upgrade {spec.ttid.tenant_id} {self._target.timeline_id} {self._source} {new.major}")
            for name in own:
                with (new.data / name).open("rb") as file:
                    for _ in range(0, max(1, (new.data / name).stat().st_size), _PIECE_BYTES):
                        client.send_copy_data(name.encode() + b"\0" + file.read(_PIECE_BYTES))
                        await client.drain()
            client.send_copy_data("\n".join([f"{INHERITED}\0", *transferred]).encode())
            if await client.next_copy_data() is None:
                raise ConnectionResetError("the pageserver closed the connection before it had stored the new timeline")
        finally:
            client.close()


def _sort_out(data: Path, placeholders: set[int]) -> tuple[list[str], list[str]]:
    """Return the files that must be stored, and those whose inodes are among the placeholders. Raises Objection.

    pg_upgrade may also link a catalog that it has read, such as pg_largeobject_metadata. That is stored like a new file.
    """
    names = sorted(filter(STORED_FILE.fullmatch, (str(path.relative_to(data)) for path in data.rglob("*"))))
    transferred = {name for name in names if (file := (data / name).stat()).st_nlink > 1 and file.st_ino in placeholders}
    if written := [name for name in transferred if (data / name).stat().st_size]:
        raise Objection(f"the user relation {min(written)} was written during pg_upgrade, perhaps by an extension")
    # pg_upgrade leaves the other forks of a transferred relation as the restore of its schema has made them
    return [name for name in names if name.rsplit("_", 1)[0] not in transferred], sorted(transferred)
