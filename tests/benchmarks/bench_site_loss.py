"""The RPO when all hosts are lost: every process is killed under load, every disk is deleted, and only the bucket is left.

Run as root: ``python -m tests.benchmarks.bench_site_loss [--times 20]``

The loss of a round is the age, at the kill, of the oldest acknowledged commit that is missing afterwards.
"""

import argparse
import contextlib
import itertools
import random
import shutil
import statistics
import threading
import time

import psycopg

from neon_services.local.processes import kill
from tests.benchmarks.table import row
from tests.support.cluster import descendants
from tests.support.control_plane_support import Project, Whole, running_whole

_COMMITS_PER_S = 50
_LOAD_S = (6, 11)  # the kill comes at any phase of the uploads


class WithDefaults(Whole):
    """Tests let every member upload its partial segments often."""

    def start(self):
        for member in self.safekeepers:
            at = member.process.argv.index("--partial-backup-timeout")
            del member.process.argv[at : at + 2]
        super().start()


def commit_until_killed(session, first, acknowledged):
    with contextlib.suppress(psycopg.OperationalError):
        for number in itertools.count(first):
            session.execute("insert into commits values (%s, repeat(md5(random()::text), 30))", (number,))
            acknowledged[number] = time.monotonic()
            time.sleep(1 / _COMMITS_PER_S)


def destroy(whole):
    """When the processes were killed."""
    control = whole.control
    processes = [*whole.services, control.agent, control.proxy, control.process]
    pids = [pid for process in processes for pid in (process.popen.pid, *descendants(process.popen.pid))]
    killed_at = time.monotonic()
    kill(pids)
    for process in processes:
        process.kill()
    for process in (*whole.services, control.agent):
        shutil.rmtree(process.directory)
    for copy in control.process.directory.glob("control-log-*"):  # the password key is in the inventory
        copy.unlink()
    return killed_at


def recover(whole):
    whole.control.start()
    whole.control.register(whole)
    whole.start_services()
    whole.control.operate("POST", "/recover", {}, timeout=300)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--times", type=int, default=20)
    losses, recoveries, kept = [], [], set()
    times = parser.parse_args().times
    with running_whole("site-loss", kind=WithDefaults) as whole:
        project = Project(whole, "lost")
        project.query("create table commits (number bigint primary key, filling text)")
        uri = project.uri()
        for turn in range(times):
            acknowledged = {}
            with contextlib.closing(psycopg.connect(uri, autocommit=True, connect_timeout=60)) as session:
                client = threading.Thread(target=commit_until_killed, args=(session, turn * 10**6, acknowledged))
                client.start()
                time.sleep(random.uniform(*_LOAD_S))
                killed_at = destroy(whole)
                client.join()
            recover(whole)
            before, kept = kept, {number for (number,) in project.query("select number from commits", uri=uri)}
            recoveries.append(time.monotonic() - killed_at)
            missing = acknowledged.keys() - kept
            assert before <= kept and all(number < min(missing, default=number + 1) for number in kept), "a gap"
            losses.append(max(0, killed_at - acknowledged[min(missing)]) if missing else 0)
            print(f"{len(missing)} of {len(acknowledged)} commits were lost: {losses[-1]:.1f} s", flush=True)
    row("RPO of a loss of all hosts", f"median {statistics.median(losses):.1f} s, worst {max(losses):.1f} s", "10 s")
    row("from the kill to the first row", f"median {statistics.median(recoveries):.0f} s, slowest {max(recoveries):.0f} s", "")


if __name__ == "__main__":
    main()
