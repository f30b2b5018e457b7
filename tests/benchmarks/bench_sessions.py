"""Kept sessions: their rate against other sessions, their memory, and the pauses of 64 busy clients.

Run as root: ``python -m tests.benchmarks.bench_sessions [--seconds 3] [--times 3] [--only rates|pauses]``

A pause is the longest transaction of any client. Both compute hosts, the storage and the clients share this machine.
"""

import argparse
import contextlib
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

from tests.benchmarks import pgbench
from tests.benchmarks.bench_pooler import peak_mb
from tests.benchmarks.table import row
from tests.harness.waiting import wait_until
from tests.support.failover_support import running_redundant
from tests.support.kept_sessions import Keeping

_WINDOW_S = 5


def rates(kept, options):
    whole, plain = kept.whole, Keeping(kept.whole, "plain", keep_sessions=False)
    before = peak_mb(whole.control.proxy.popen.pid)
    with contextlib.ExitStack() as stack:
        for _ in range(300):
            stack.enter_context(kept.connect()).value("select repeat('x', 100000)")
        each = (peak_mb(whole.control.proxy.popen.pid) - before) * 1024 / 300
    row("the proxy's memory for a kept session", f"{each:.0f} KiB", "<= 100")
    pgbench.load(whole.major, plain.address, 5)
    for name, uri, flags in (
        ("kept, read-only", kept.address, "-S"),
        ("kept, read-only, unnamed statements", kept.address, "-SMextended"),
        ("kept, simple updates", kept.address, "-N"),
    ):
        ratio, ours, base = pgbench.paired(whole.major, uri, plain.address, [flags, "-c16"], options.seconds, options.times)
        row(f"{name} / not kept", f"{ratio:.2f}  ({ours:,.0f} / {base:,.0f} tps)", ">= 0.9")


def pause(project, event):
    """The pause, and the rate after it divided by that before the event."""
    with tempfile.TemporaryDirectory() as scratch:
        command = [project.whole.binary("pgbench"), "-nNl", "-Mprepared", "-c64", "-T300", project.address]
        with subprocess.Popen(command, cwd=scratch, stderr=subprocess.PIPE, stdout=subprocess.DEVNULL) as clients:
            wait_until(lambda: any(log.stat().st_size for log in Path(scratch).iterdir()), "the first transactions", 120)
            time.sleep(2 * _WINDOW_S)  # the first half warms the buffers
            began = time.time()
            event()
            time.sleep(_WINDOW_S + 1.5)
            clients.terminate()
            assert not (errors := clients.stderr.read()), errors
        lines = [line.split() for line in next(Path(scratch).iterdir()).read_text().splitlines()[:-1]]
    done = [(int(line[2]) / 1e6, int(line[4]) + int(line[5]) / 1e6) for line in lines]
    longest, resumed = max(each for each in done if each[1] > began)
    before, after = (sum(first < at <= first + _WINDOW_S for _, at in done) for first in (began - _WINDOW_S, resumed))
    return longest, after / before


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=int, default=3)
    parser.add_argument("--times", type=int, default=3)
    parser.add_argument("--only", choices=["rates", "pauses"])
    options = parser.parse_args()
    with running_redundant("bench-kept") as whole:
        project = Keeping(whole, "kept")
        pgbench.load(whole.major, project.address, 5)
        if options.only != "pauses":
            rates(project, options)
        for event in (project.restart, project.switch_over) if options.only != "rates" else ():
            pauses, ratios = zip(*(pause(project, event) for _ in range(options.times)), strict=True)
            row(f"{event.__name__}: pause", f"{statistics.median(pauses):.2f} s, at most {max(pauses):.2f}", "< 1 s")
            row(f"{event.__name__}: rate of the next 5 s", f"{statistics.median(ratios):.2f}", ">= 0.9")


if __name__ == "__main__":
    main()
