"""The RPO when all hosts are lost: every process is killed under load, every disk is deleted, and only the bucket is left.
With ``--mirror`` the bucket is deleted too, and only the mirror is left.

Run as root: ``python -m tests.benchmarks.bench_site_loss [--times 20]``

The loss of a round is the age, at the kill, of the oldest acknowledged commit that is missing afterwards.
"""

import argparse
import contextlib
import itertools
import random
import statistics
import threading
import time

import psycopg

from tests.benchmarks.table import row
from tests.harness.waiting import wait_until
from tests.support.control_plane_support import Project, running_whole
from tests.support.mirror_support import Mirrored

_COMMITS_PER_S = 50
_LOAD_S = (6, 11)  # the kill comes at any phase of the uploads


def commit_until_killed(session, first, acknowledged):
    with contextlib.suppress(psycopg.OperationalError):
        for number in itertools.count(first):
            session.execute("insert into commits values (%s, repeat(md5(random()::text), 30))", (number,))
            acknowledged[number] = time.monotonic()
            time.sleep(1 / _COMMITS_PER_S)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--times", type=int, default=20)
    parser.add_argument("--mirror", action="store_true")
    options = parser.parse_args()
    losses, recoveries, kept = [], [], set()
    with running_whole("site-loss", kind=Mirrored) as whole:
        project = Project(whole, "lost")
        project.query("create table commits (number bigint primary key, filling text)")
        uri = project.uri()
        for turn in range(options.times):
            acknowledged = {}
            if options.mirror:
                whole.mirror.start()
                wait_until(lambda: whole.mirror_status()["works"] and whole.mirror_status()["lag_s"] < 13, "the first copy")
            with contextlib.closing(psycopg.connect(uri, autocommit=True, connect_timeout=60)) as session:
                client = threading.Thread(target=commit_until_killed, args=(session, turn * 10**6, acknowledged))
                client.start()
                time.sleep(random.uniform(*_LOAD_S) * (3 if options.mirror else 1))
                killed_at = time.monotonic()
                if options.mirror:
                    whole.mirror.kill()  # or it could still read the bucket
                whole.kill_site()
                client.join()
            if options.mirror:
                whole.recover_from_mirror()
            else:
                whole.wipe_disks()
                whole.recover()
            before, kept = kept, {number for (number,) in project.query("select number from commits", uri=uri)}
            recoveries.append(time.monotonic() - killed_at)
            missing = acknowledged.keys() - kept
            assert before <= kept and all(number < min(missing, default=number + 1) for number in kept), "a gap"
            losses.append(max(0, killed_at - acknowledged[min(missing)]) if missing else 0)
            print(f"{len(missing)} of {len(acknowledged)} commits were lost: {losses[-1]:.1f} s", flush=True)
    row(
        "RPO of a loss of all hosts",
        f"median {statistics.median(losses):.1f} s, worst {max(losses):.1f} s",
        "30 s" if options.mirror else "10 s",
    )
    row("from the kill to the first row", f"median {statistics.median(recoveries):.0f} s, slowest {max(recoveries):.0f} s", "")


if __name__ == "__main__":
    main()
