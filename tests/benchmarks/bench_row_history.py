"""The time to show and to undo an update of 1,000 scattered rows, as their table grows.

Run as root: ``python -m tests.benchmarks.bench_row_history [--gigabytes 1 20]``

Each figure is the median of three transactions, from the request to the result.
"""

import argparse
import statistics
import time

from tests.benchmarks.table import row
from tests.support.api_support import ApiProject
from tests.support.control_plane_support import running_whole
from tests.support.row_history import ask, commit

_PAGES_PER_GB = 1 << 17


def seconds(project, kind, transaction):
    began = time.monotonic()
    report = ask(project, kind, transaction_id=transaction["id"], limit=1000)
    assert len(report["tables"][0]["rows"]) == 1000 and not report.get("conflicts"), report
    return time.monotonic() - began


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gigabytes", type=int, nargs="+", default=[1, 20])
    with running_whole("bench-rows") as whole:
        project, size = ApiProject(whole), 0
        # One row on each page, so that the table grows with little WAL.
        project.sql("create table t (id int primary key, n int, filler char(400) default '') with (fillfactor = 10)")
        for gigabytes in parser.parse_args().gigabytes:
            for first in range(size, size := gigabytes * _PAGES_PER_GB, _PAGES_PER_GB):
                project.sql(f"insert into t select generate_series({first}, {first + _PAGES_PER_GB - 1}), 0")
            update = f"update t set n = n + 1 where id in (select generate_series(0, 999) * {size // 1000} + %d)"
            transactions = [commit(project, update % offset) for offset in range(3)]
            ((real,),) = project.sql("select pg_size_pretty(pg_relation_size('t'))")
            for kind, target in (("transaction", "< 5 s"), ("undo", "")):
                row(
                    f"{real}: {kind}", f"{statistics.median(seconds(project, kind, one) for one in transactions):.1f} s", target
                )


if __name__ == "__main__":
    main()
