"""Restores a backup with stock Postgres, by the script that is stored with it, and runs pg_amcheck. It needs no cluster.

The data and the script are not trusted: pg_amcheck evaluates a tenant's index expressions. So root runs both as ``nobody``,
in namespaces without a network or other processes, and the secret key is gone before any SQL runs.
"""

import itertools
import math
import os
import pwd
import shutil
import subprocess
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from neon_services.admin.backup.catalog import Base, Catalog, Chain, format_time, missing
from neon_services.admin.backup.note import SCRIPT, notes
from neon_services.admin.backup.target import Folder
from neon_services.admin.client import read_file
from neon_services.admin.cluster import branch_names
from neon_services.ground.errors import ConfigError, CorruptionError, NeonError
from neon_services.ground.lsn import segment_file_name, segment_number
from neon_services.ground.remote_storage import ObjectNotFound

_USER = "nobody"
_CHECK = """
set -eu
bash chain/restore.sh data "$1"
rm -f "$KEY"
PGHOST=$(mktemp -d)
PGUSER=cloud_admin
[ ! -e data/neon.superuser ] || PGUSER=$(cat data/neon.superuser)
export PGHOST PGUSER PGDATA=data PATH=$PGBIN:$PATH
export PGOPTIONS='-c statement_timeout=0 -c default_transaction_read_only=off -c role=none -c search_path=pg_catalog'
trap 'pg_ctl stop -s -m immediate; rm -r "$PGHOST"' EXIT
pg_ctl start -s -t 3600 -l data/check.log -o "-c listen_addresses= -c autovacuum=off -k $PGHOST"
# pg_amcheck clears the search_path, on which the functions of an index may rely. This copy is discarded.
psql -XAt -0 -d postgres -c 'select datname from pg_database where datallowconn and datconnlimit <> -2' |
  xargs -0 -I NAME env PGDATABASE=NAME psql -Xq -c "$2"
pg_amcheck --all --install-missing --heapallindexed >&2
"""
_SET_SEARCH_PATHS = """
UPDATE pg_proc SET proconfig = proconfig || format('search_path=%s, public', pronamespace::regnamespace)
WHERE oid IN (SELECT refobjid FROM pg_depend JOIN pg_index ON indexrelid = objid WHERE refclassid = 'pg_proc'::regclass)
    AND NOT EXISTS (SELECT FROM unnest(proconfig) setting WHERE setting LIKE 'search_path=%')
"""


@dataclass(frozen=True)
class Drill:
    target: Folder
    directory: Path  #: where the drill puts the download and the data directory
    pg_distrib_dir: Path
    identity: Path | None
    time_s: float | None  #: None: the end

    def verify(self, name: str) -> dict[str, Any]:
        """Restore and check a branch's backup, and return its row of the result. Raises NeonError, OSError."""
        prefix, catalog = self._find(name)
        self._check_complete(prefix, catalog)
        if (found := catalog.base_for(math.inf if self.time_s is None else self.time_s)) is None:
            raise ConfigError(f"the backup of {name} begins later, at {format_time(catalog.bases()[0][1].time_s)}")
        chain, base = found
        programs = self.pg_distrib_dir.absolute() / str(chain.pg_version) / "bin"
        if not (programs / "pg_ctl").exists():
            raise ConfigError(f"{programs} has no Postgres {chain.pg_version}: install it, or give --pg-distrib-dir")
        if chain.recipients and self.identity is None:
            raise ConfigError(f"the backup of {name} is encrypted: name the file with the secret key in --identity")
        needed, free = 2 * (base.size_bytes + chain.end_lsn - base.lsn), shutil.disk_usage(self.directory).free
        if needed > free:  # other services may use that disk
            raise NeonError(f"{self.directory} has {free >> 20} MiB free, and the restore may need {needed >> 20}")
        started = time.monotonic()
        with tempfile.TemporaryDirectory(prefix="neon-verify-", dir=self.directory.absolute()) as work:
            self._download(prefix, chain, base, Path(work))
            restored = self._restore_and_check(Path(work), programs)
        return {
            "branch": name,
            "pg_version": chain.pg_version,
            "base": format_time(base.time_s),
            "lsn": restored.rpartition(" ")[2].rstrip(".\n"),
            "seconds": round(time.monotonic() - started),
        }

    def _find(self, name: str) -> tuple[str, Catalog]:
        """Return the prefix and catalog of a branch's backup. Of several branches that had this name, the latest is chosen."""
        found = []
        for project in self.target.list_directories(""):
            for branch in self.target.list_directories(f"{project}/") if project != "lost+found" else ():
                catalog = self.target.catalog(prefix := f"{project}/{branch}/")
                if catalog.bases() and name in branch_names((catalog.project, project), (catalog.branch, branch)):
                    found.append((prefix, catalog))
        if not found:
            raise ConfigError(f"{self.target.location} has no backup of {name!r}: give it as PROJECT/BRANCH")
        return max(found, key=lambda pair: pair[1].bases()[-1][0].complete_s)

    def _check_complete(self, prefix: str, catalog: Catalog) -> None:
        """Raise CorruptionError if any file is missing or truncated, even one that this restore does not read."""
        stored = {key.removeprefix(prefix): size for key, size in self.target.sizes(prefix).items()}
        needed = {key: size for chain in catalog.chains for key, size in chain.needed_sizes().items()}
        if lost := missing(needed | dict.fromkeys(notes(catalog), 1), stored):
            example = f"{self.target.location}/{prefix}{lost[0]}"
            raise CorruptionError(f"{len(lost)} files are missing or truncated, such as {example}")

    def _download(self, prefix: str, chain: Chain, base: Base, work: Path) -> None:
        def fetch(key: str) -> bool:
            try:
                self.target.download(prefix + key, work / "chain" / key.partition("/")[2])
            except ObjectNotFound:
                return False
            return True

        for directory in ("base", "wal"):
            (work / "chain" / directory).mkdir(parents=True)
        for key in (f"{chain.name}/{SCRIPT}", chain.base_key(base)):
            self.target.download(prefix + key, work / "chain" / key.partition("/")[2])
        # The script may be newer than the catalog, but not than the WAL that is read after it.
        for segment in itertools.count(segment_number(base.wal_from_lsn)):
            if not fetch(chain.segment_key(segment)):
                for key in self.target.list_keys(f"{prefix}{chain.name}/wal/"):
                    if f"/{segment_file_name(segment)}.partial" in key:
                        fetch(key.removeprefix(prefix))
                if not fetch(chain.segment_key(segment)):  # a backup may have replaced the pieces meanwhile
                    return

    def _restore_and_check(self, work: Path, programs: Path) -> str:
        if self.identity is not None:
            (work / "key").write_bytes(read_file(self.identity))
        command = ["bash", "-c", _CHECK, "bash", "" if self.time_s is None else f"@{self.time_s:.6f}", _SET_SEARCH_PATHS]
        if os.geteuid() == 0:
            user = pwd.getpwnam(_USER)
            for path in (*work.rglob("*"), work):
                shutil.chown(path, user.pw_uid, user.pw_gid)
            command = [
                *("unshare", "--net", "--ipc", "--pid", "--kill-child"),
                *("setpriv", f"--reuid={user.pw_uid}", f"--regid={user.pw_gid}", "--clear-groups", "--no-new-privs"),
                *("--inh-caps=-all", "--pdeathsig=keep", *command),
            ]
        environment = {"PATH": os.environ.get("PATH", os.defpath), "PGBIN": str(programs), "KEY": str(work / "key")}
        done = subprocess.run(command, cwd=work, env=environment, stdin=subprocess.DEVNULL, capture_output=True)
        if done.returncode:
            said = " ".join(done.stderr.decode(errors="replace")[:600].split()).removeprefix("error: ")
            raise NeonError(said or f"the check ended with status {done.returncode}")
        return done.stdout.decode(errors="replace")
