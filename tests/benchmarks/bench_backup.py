"""The RPO and RTO of a restore with stock Postgres, from backups that run as the role schedules them.

Run as root: ``python -m tests.benchmarks.bench_backup [--scale 20] [--interval 60] [--runs 2]``

The RPO is worst just before a run has stored its WAL: the age, then, of the oldest commit that the restore lacks.
"""

import argparse
import shutil
import subprocess
import threading
import time

from neon_services.local.services import POSTGRES
from tests.benchmarks.table import row
from tests.support.api_support import ApiProject
from tests.support.backup_support import Backups, admin_shell, restored, wait_known_committed
from tests.support.control_plane_support import running_whole

_COMMITS_PER_S = 50


def commit(project, acknowledged, stop):
    with project.connect() as session:
        while not stop.wait(1 / _COMMITS_PER_S):
            session.execute("insert into commits values (%s, repeat(md5(random()::text), 30))", (len(acknowledged),))
            acknowledged.append(time.monotonic())


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=int, default=20)
    parser.add_argument("--interval", type=int, default=60)
    parser.add_argument("--runs", type=int, default=2)
    options = parser.parse_args()
    with running_whole("backup") as whole:
        project = ApiProject(whole)
        pgbench = POSTGRES / f"{whole.major}/bin/pgbench"
        subprocess.run([pgbench, "-i", "-q", "-s", str(options.scale), project.conninfo()], check=True, capture_output=True)
        project.sql("create table commits (number bigint primary key, filling text)")
        wait_known_committed(project)
        backups = Backups(admin_shell(whole, whole.base / "operator"), project)

        def run():
            began = time.monotonic()
            backups.shell.run(f"neon-admin backup {backups.name} --to {backups.target}", timeout=3600)
            return time.monotonic() - began

        base_s = run()
        size_mib = backups.catalog()["chains"][0]["bases"][0]["size_bytes"] >> 20
        acknowledged, stop, later_s, copies = [], threading.Event(), [], []
        client = threading.Thread(target=commit, args=(project, acknowledged, stop))
        client.start()
        for number in range(options.runs):
            time.sleep(options.interval)
            copy = shutil.copytree(backups.chain(), backups.shell.directory / f"copy-{number}")
            later_s.append(run())
            copies.append((copy, time.monotonic()))
        stop.set()
        client.join()
        losses, restores = [], []
        for copy, lost_at in copies:
            began = time.monotonic()
            with restored(copy, whole.major) as session:
                (kept,) = session.execute("select count(*) from commits").fetchone()
                restores.append(time.monotonic() - began)
            losses.append(lost_at - acknowledged[kept])
    row(f"base backup of {size_mib} MiB; a later run", f"{base_s:.1f} s; {max(later_s):.1f} s", "")
    row(f"RPO, with {options.interval} s between runs", f"worst {max(losses):.1f} s", "")
    row("from the copy of the backup to the first row", f"slowest {max(restores):.1f} s", "")


if __name__ == "__main__":
    main()
