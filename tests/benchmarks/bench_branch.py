"""The time from creating a branch to its first row, on a bucket that answers in 50 ms, against a wake with an empty cache.

Run as root: ``python -m tests.benchmarks.bench_branch``. tests/unit/test_round_trips_of_a_branch.py counts the requests.
"""

import statistics
import time

from tests.benchmarks.bench_many_projects import OnStore, first_row_s, suspend
from tests.benchmarks.slow_bucket import LATENCY_S, services_on_slow_bucket
from tests.benchmarks.table import row
from tests.support.control_plane_support import Project, running_whole

_TIMES, _PAUSE_S = 11, 0.3  # in the pause, the last compute's files are deleted


def main():
    wakes, branches = [], []
    with services_on_slow_bucket(), running_whole("branch", kind=OnStore, agent_options=["--no-warm-wake"]) as whole:
        project = Project(whole, "branches")
        uri = project.uri()
        for _ in range(_TIMES):
            suspend(project)
            time.sleep(_PAUSE_S)
            wakes.append(first_row_s(uri))
            time.sleep(_PAUSE_S)
            began = time.monotonic()
            made = project.api("POST", f"{project.path}/branches", {"endpoints": [{"type": "read_write"}]})
            first_row_s(f"{made['connection_uris'][0]['connection_uri']}&hostaddr=127.0.0.1")
            branches.append(time.monotonic() - began)
            suspend(project, made["branch"]["id"])
    wake_s, branch_s = statistics.median(wakes), statistics.median(branches)
    target = f"five requests and 1.25 wakes: {5 * LATENCY_S + 1.25 * wake_s:.3f} s"
    row("a new branch's first row / a wake with an empty cache", f"{branch_s:.3f} / {wake_s:.3f} s", target)


if __name__ == "__main__":
    main()
