"""How long a client waits for an endpoint that sleeps: from connecting to the first answer, against one that is awake.

Run: ``python -m tests.benchmarks.bench_wake [--times 20] [--megabytes 200]``. The whole system on loopback, through the proxy;
the answer needs a row of a table of that size, by its index.
"""

import argparse
import random
import statistics
import time

from tests.benchmarks.table import row
from tests.support.control_plane_support import Project, running_whole

_ROWS_PER_MB = 800  # of a kilobyte each, with their index


def main() -> None:
    """Print all rows."""
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.bench_wake", description=__doc__)
    parser.add_argument("--times", type=int, default=20)
    parser.add_argument("--megabytes", type=int, default=200)
    options = parser.parse_args()
    rows = options.megabytes * _ROWS_PER_MB
    times: tuple[list[float], list[float]] = ([], [])
    with running_whole("wake") as whole:
        project = Project(whole, "wake")
        project.query(
            "create table t (id int primary key, text text);"
            f"insert into t select n, repeat(md5(n::text), 32) from generate_series(0, {rows - 1}) n"
        )
        path = f"{project.path}/endpoints/{project.endpoint()['id']}"
        uri = project.uri()
        for _ in range(options.times):
            assert project.api("POST", f"{path}/suspend")["endpoint"]["current_state"] == "idle"
            for column in times:
                began = time.perf_counter()
                [(length,)] = project.query(f"select length(text) from t where id = {random.randrange(rows)}", uri=uri)
                column.append((time.perf_counter() - began) * 1e3)
                assert length == 1024
    asleep, awake = (statistics.median(column) for column in times)
    figure = f"{asleep:.0f} / {awake:.0f} ms, the slowest {max(times[0]):.0f} ms"
    row("first answer of an endpoint that sleeps / is awake, median", figure, "<= 800 ms")


if __name__ == "__main__":
    main()
