"""The container's size, start, stop and memory: ``python -m tests.container tests.benchmarks.bench_container``.

The baseline is the same image's Postgres, started as the postgres image does it: initdb, a start for the initial scripts, and a
second start. The two take turns.
"""

import statistics
import subprocess
import time
from pathlib import Path

from neon_services.local.processes import descendants
from tests.harness.waiting import wait_until
from tests.support.local_support import execute

URL = "postgresql://postgres:secret@127.0.0.1:5432/postgres"
RUNS, IDLE_S = 3, 30
OPTIONS = "--detach", "--name=bench", "--env=POSTGRES_PASSWORD=secret", "--publish=127.0.0.1:5432:5432"
STOCK = (
    "export PGDATA=$PGDATA/stock; initdb --pwfile=<(echo secret) && echo 'host all all all scram-sha-256' >>$PGDATA/pg_hba.conf"
    """ && pg_ctl start -o "-c listen_addresses=''" && pg_ctl stop && exec postgres -c listen_addresses='*'"""
)


def podman(*arguments):
    return subprocess.run(["podman", *arguments], check=True, text=True, capture_output=True).stdout.strip()


def seconds_to_first_row(*command):
    began = time.monotonic()
    podman(*command)
    wait_until(lambda: execute(URL, "select 1"), "the first row", 120)
    return time.monotonic() - began


def memory_mb(field):
    first = int(podman("inspect", "--format={{.State.Pid}}", "bench"))
    lines = (
        line for pid in (first, *descendants(first)) for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    )
    return sum(int(line.split()[1]) for line in lines if line.startswith(f"{field}:")) * 1024 / 1e6


def one_run(*, idles):
    try:
        stock_s = seconds_to_first_row("run", *OPTIONS, "--user=postgres", "neon-local", "bash", "-c", STOCK)
        podman("rm", "--force", "--time=0", "bench")
        first_s = seconds_to_first_row("run", *OPTIONS, "neon-local")
        figures = {"first start, s": first_s, "that of stock Postgres, s": stock_s, "their ratio": first_s / stock_s}
        if idles:
            time.sleep(IDLE_S)
            figures |= {"idle, proportional set size, MB": memory_mb("Pss"), "of it anonymous, MB": memory_mb("Pss_Anon")}
        began = time.monotonic()
        podman("stop", "--time=60", "bench")
        figures["stop, s"] = time.monotonic() - began
        return figures | {"later start, s": seconds_to_first_row("start", "bench")}
    finally:
        podman("rm", "--force", "--ignore", "--time=0", "bench")


def main():
    print(f"image, MB: {int(podman('image', 'inspect', '--format={{.Size}}', 'neon-local')) / 1e6:.0f}")
    runs = [one_run(idles=not number) for number in range(RUNS)]
    for name in runs[0]:
        print(f"{name}: {statistics.median(run[name] for run in runs if name in run):.1f}")


if __name__ == "__main__":
    main()
