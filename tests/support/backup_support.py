"""Backups of a project, and restores as their note describes them."""

import contextlib
import json
import os
import pwd
import shutil
import subprocess
import tempfile
from pathlib import Path

import psycopg

from neon_services.ground.lsn import parse_lsn
from neon_services.local.processes import AS_USER, SCRIPTS, give_to_services, make_directory
from neon_services.local.services import POSTGRES
from tests.harness.manual import documented
from tests.harness.manual.shell import Shell
from tests.harness.waiting import wait_until


class RestoreFailed(Exception):
    pass


def admin_shell(whole, directory, programs=SCRIPTS, **environment):
    """Has the neon-admin of a control plane's host."""
    make_directory(directory)
    shell = Shell(directory, **environment)
    options = ("--signing-key", whole.tokens.signing_key, "--control-plane", whole.control.url)
    shell.install("neon-admin", programs / "neon-admin", *options)
    return shell


def clock(project):
    """A time after every commit so far, and before the next."""
    return project.sql("select clock_timestamp()")[0][0].isoformat()


def wait_known_committed(project, branch=None):
    """Safekeepers and the pageserver learn of a commit just after the client."""
    tenant, timeline = project.whole.branch_of(project.path, branch or project.main)
    members = [
        one for one in project.whole.safekeepers if one.process.running and one.id in project.whole.members(tenant, timeline)
    ]

    def known():
        states = [member.status(tenant, timeline) for member in members]
        lsns = {parse_lsn(state[name]) for state in states for name in ("commit_lsn", "flush_lsn")}
        if len(lsns) > 1 or not project.whole.pageserver.running:
            return len(lsns) == 1
        ingested = project.whole.ask_pageserver("GET", f"/v1/tenant/{tenant}/timeline/{timeline}")["last_record_lsn"]
        return parse_lsn(ingested) >= lsns.pop()

    wait_until(known, "the storage to know the last commit", 120)


class Backups:
    """Those of one branch, in a new directory."""

    def __init__(self, shell, project, branch="main"):
        self.shell, self.project, self.name = shell, project, f"{project.id}/{branch}"
        self.branch_id = project.branches()[branch]["id"]
        self.target = Path(tempfile.mkdtemp(dir=shell.directory))
        self.folder = self.target / project.id / self.branch_id

    def run(self, options="", status=0):
        wait_known_committed(self.project, self.branch_id)
        return self.shell.run(f"neon-admin backup {self.name} --to {self.target} {options}", status)

    def verify(self, options="", status=0):
        return self.shell.run(f"neon-admin verify-backup {self.name} --from {self.target} {options}", status)

    def catalog(self):
        return json.loads((self.folder / "backup.json").read_text())

    def chain(self, index=-1):
        return self.folder / self.catalog()["chains"][index]["name"]

    def files(self, kind, index=-1):
        return sorted((self.chain(index) / kind).glob("*"))

    def restored(self, time=None, index=-1, key=None, **login):
        return restored(self.chain(index), self.catalog()["chains"][index]["pg_version"], time, key, **login)


@contextlib.contextmanager
def restored(chain, major, time=None, key=None, user="cloud_admin", database="neondb"):
    """A session of stock Postgres, with nothing of ours in its environment."""
    programs = POSTGRES / f"{major}/bin"
    with tempfile.TemporaryDirectory(prefix="neon-restored-") as name:
        work = Path(name)
        copy, data = shutil.copytree(chain, work / "the backup's 100%"), work / "data"
        environment = {"PATH": "/usr/bin:/bin", "PGBIN": str(programs)}
        if key:
            environment["KEY"] = str(shutil.copy(key, work / "key"))
        for path in (work, *work.rglob("*")):
            give_to_services(path)

        def run(*command):
            done = subprocess.run(command, cwd=work, env=environment, capture_output=True, text=True, timeout=600, **AS_USER)
            if done.returncode:
                raise RestoreFailed(done.stderr + "".join(log.read_text()[-3000:] for log in data.glob("*.log")))

        if time:
            (work / "chain").symlink_to(copy)
            names = {"/srv/restore/chain": "chain", "/srv/restore/data": data, "2030-01-31T15:00:00Z": time}
            run("bash", "-c", documented("sudo -u postgres bash", names).removeprefix("sudo -u postgres "))
        else:
            run("bash", copy / "restore.sh", data)
        with (data / "pg_ident.conf").open("a") as users:
            users.write(f"owner {pwd.getpwuid(os.geteuid()).pw_name} {user}\n")
        run(programs / "pg_ctl", "-D", data, "-o", f"-h '' -k {work}", "-t", "300", "-l", data / "postgres.log", "start")
        try:
            with psycopg.connect(host=name, port=5432, user=user, dbname=database, autocommit=True) as session:
                yield session
        finally:
            run(programs / "pg_ctl", "-D", data, "-m", "immediate", "stop")
