"""What each service could do with unlimited cores of this machine's speed, from the CPU time of its threads.

Run as root: ``python -m tests.benchmarks.bench_ceilings [--cores 32] [--release 0.5.0] [WORKLOAD ...]``

It runs its own neon-local, and connects through the proxy with TLS. For a unit of work and each service, it prints the CPU time
of the busiest thread, of what must run in sequence, and of all threads. For one project's ingest, the sequence is the longer of
two stages: the decoder's threads, or all other threads of normal priority. Otherwise it is the busiest thread.

The ceilings are projections: they show no contention for locks, no NUMA and no network.
"""

import argparse
import contextlib
import os
import random
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psycopg

from neon_services.ground import cores
from neon_services.local.services import http
from tests.benchmarks.thread_times import POOLS, Meter, busiest, total
from tests.releases import RELEASES, released_python, released_tree
from tests.support.local_support import Local, execute

_TABLES = """create table accounts (id int primary key, n int, x text) with (autovacuum_enabled = off);
create table history (id int, at timestamptz) with (autovacuum_enabled = off)"""
_READ = "\\set id random(1, {rows})\nselect n from accounts where id = :id;\n"
_WRITE = _READ.replace("select", "begin;\nupdate accounts set n = n + 1 where id = :id;\nselect") + (
    "insert into history values (:id, now());\nend;\n"
)
_INGEST, _DECODER = "MB of WAL", "decode"
_LEGEND = """Each table has the CPU time of a service for one unit of work, in microseconds:
  busiest      its busiest thread, which may work in the background
  in sequence  the part that more cores would not shorten
  all          all its threads
The ceiling is the rate that "in sequence" allows. Postgres and the helpers have none, because they are many processes."""
_NOTABLE_SHARE = 0.04  # of the busiest service's time
_CLIENTS, _LOGINS, _WAKES = 16, 200, 11
_MEASURABLE_RELEASES = list(RELEASES)[list(RELEASES).index("0.5.0") :]


@contextlib.contextmanager
def running(release):
    """A neon-local of the working tree, or of a release. Yields it and its connection string."""
    with tempfile.TemporaryDirectory(prefix="neon-") as scratch:
        Path(scratch).chmod(0o755)
        local = Local(Path(scratch, "data"))
        if release:
            tree = released_tree(RELEASES[release])
            libraries = tree / "build/optimized"  # tests build a release's libraries without optimization
            for sources, name in (("neon_native", "native"), ("postgres_ext", f"pg{_major()}")):
                subprocess.run(["make", "-s", "-j2", "-C", tree / sources, f"OUT={libraries / name}"], check=True)
            local.argv[0:1] = ["env", "-C", tree, f"NEON_LIB_DIR={libraries}", released_python(RELEASES[release])]
        with contextlib.closing(local):
            try:
                uri = local.start(180)
            except AssertionError:
                sys.exit(f"{local.text}\nerror: the benchmark's cluster did not start. Its --data is a directory in $TMPDIR.")
            yield local, uri
            local.signal(signal.SIGTERM)
            local.wait()


def _major():
    return re.search(r"\d+", subprocess.check_output(["pg_config", "--version"], text=True))[0]


def in_sequence(role, threads, unit):
    if role != "pageserver" or unit != _INGEST:
        return busiest(threads)
    decoding = total(one for one in threads if one.name == _DECODER)
    return max(decoding, total(one for one in threads if not one.is_nice) - decoding)


class Workloads:
    """Each method is one, and they run in this order."""

    def __init__(self, local, uri, rows, seconds):
        self._local, self._uri, self._rows, self._seconds = local, uri, rows, seconds
        self.summary = []
        self._session = psycopg.connect(uri, autocommit=True)
        self._session.execute(_TABLES)

    def _measure(self, title, unit, work, *, has_ceiling=True):
        """``work`` returns the number of units. The pageserver's work after its end counts too."""
        Meter(self._local.popen.pid).settle()
        meter = Meter(self._local.popen.pid)
        with meter.sampling():
            began = time.monotonic()
            units = work()
            took_s = time.monotonic() - began
        meter.settle()
        roles = meter.by_role()
        print(f"\n{title}: {units:,.0f} {unit} in {took_s:.2f} s, or {units / took_s:,.1f}/s here")
        print(f"  {'microseconds for each':24}{'busiest':>12}{'in sequence':>13}{'all':>12}{'ceiling':>14}")
        ceilings = {}
        for role, threads in reversed(roles.items()):
            if total(threads) > _NOTABLE_SHARE * max(map(total, roles.values())) and (has_ceiling or role in POOLS):
                times = [busiest(threads), in_sequence(role, threads, unit), total(threads)]
                first, second, third = (f"{1e6 * seconds / units:,.1f}" for seconds in times)
                if role not in POOLS:
                    ceilings[role] = units / times[1]
                ceiling = f"{ceilings[role]:,.0f}/s" if role in ceilings else ""
                print(f"  {role:24}{first:>12}{second:>13}{third:>12}{ceiling:>14}", flush=True)
        if ceilings:
            limit = min(ceilings, key=ceilings.get)
            self.summary.append(f"  {title:24}{ceilings[limit]:>12,.0f} {unit} a second, limited by the {limit}")
        return roles

    def _wal_of(self, write):
        position = "select (pg_current_wal_insert_lsn() - '0/0')::float8"
        (before,) = self._session.execute(position).fetchone()
        write()
        return (self._session.execute(position).fetchone()[0] - before) / 1e6

    def copy(self):
        choose = random.Random(1)  # the text compresses about 2 to 1
        rows = "".join(f"{key}\t0\t{choose.randbytes(40).hex()}\n" for key in range(1, self._rows + 1)).encode()

        def load():
            with self._session.cursor().copy("copy accounts from stdin") as copy:
                copy.write(rows)

        self._measure("COPY", _INGEST, lambda: self._wal_of(load))

    def update(self):
        statement = "update accounts set n = n + 1"
        self._measure("UPDATE of all rows", _INGEST, lambda: self._wal_of(lambda: self._session.execute(statement)))

    def _api(self, method, path, body=None):
        url, key = re.search(r"http://\S+/api/v2", self._local.text)[0], (self._local.data / "api-key").read_text().strip()
        project = http("GET", f"{url}/projects", token=key)["projects"][0]["id"]
        return http(method, f"{url}/projects/{project}{path}", body, token=key)

    def _new_branch(self):
        """Its endpoint's ID and connection string. After a suspension, the old endpoint would adopt its cache."""
        (endpoint,) = self._api("POST", "/branches", {"endpoints": [{"type": "read_write"}]})["endpoints"]
        return endpoint["id"], re.sub(r"ep-[a-z0-9-]+", endpoint["id"], self._uri)

    def scan(self):
        with psycopg.connect(self._new_branch()[1], autocommit=True) as reader:
            reader.execute("set max_parallel_workers_per_gather = 0; set jit = off")
            (pages,) = reader.execute("select pg_relation_size('accounts') / 8192").fetchone()

            def scan():
                reader.execute("select sum(n) from accounts")
                return pages

            cold = self._measure("cold scan", "pages", scan)
            scan()  # it writes the pages in which the first scan has set hints
            warm = self._measure("warm scan", "pages", scan, has_ceiling=False)
        print(
            f"  the pageserver's busiest thread took {busiest(cold['pageserver']) / busiest(warm['Postgres']):.1f} warm scans"
        )

    def _pgbench(self, script, clients=_CLIENTS):
        argv = ["pgbench", "-n", "-Mprepared", f"-c{clients}", f"-T{self._seconds}", "-f-", self._uri]
        said = subprocess.check_output(argv, input=script.format(rows=self._rows), text=True)
        return int(re.search(r"actually processed: (\d+)", said)[1])

    def write(self):
        self._measure("small writes", "transactions", lambda: self._pgbench(_WRITE))

    def commit(self):
        self._measure("one client's inserts", "commits", lambda: self._pgbench("insert into history values (1)", 1))

    def read(self):
        threads = self._measure("small reads", "queries", lambda: self._pgbench(_READ))["proxy"]
        print(f"  the proxy's busiest thread had {busiest(threads) / total(threads):.0%} of its time")

    def logins(self):
        with ThreadPoolExecutor(4) as clients:
            closed = (clients.submit(lambda: psycopg.connect(self._uri).close()) for _ in range(_LOGINS))
            self._measure("logins", "logins", lambda: len([one.result() for one in list(closed)]))

    def wake(self):
        (endpoint, uri), times = self._new_branch(), []
        for _ in range(_WAKES):
            self._api("POST", f"/endpoints/{endpoint}/suspend")
            began = time.monotonic()
            execute(uri, "select 1")
            times.append(time.monotonic() - began)
        print(f"\na wake: {statistics.median(times):.3f} s here")


def main():
    known = [name for name in vars(Workloads) if not name.startswith("_")]
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.bench_ceilings", description=__doc__)
    parser.add_argument("workloads", nargs="*", metavar="WORKLOAD", help=f"of {', '.join(known)} (default: all)")
    parser.add_argument("--cores", type=int, help="start the threads of a host with so many (default: this host's)")
    parser.add_argument("--release", choices=_MEASURABLE_RELEASES, help="measure that release instead of the working tree")
    parser.add_argument("--rows", type=int, default=600_000)
    parser.add_argument("--seconds", type=int, default=5, help="of each run of pgbench")
    arguments = parser.parse_args()
    if unknown := set(arguments.workloads).difference(known):
        sys.exit(f"error: there is no workload {min(unknown)}: choose from {', '.join(known)}")
    if arguments.cores:
        os.environ[cores.VARIABLE] = str(arguments.cores)
    cores.usable_cores()  # it refuses a bad number
    for number in (signal.SIGHUP, signal.SIGTERM):  # so that the cluster is removed
        signal.signal(number, signal.default_int_handler)
    print(_LEGEND)
    with running(arguments.release) as (local, uri):
        workloads = Workloads(local, uri, arguments.rows, arguments.seconds)
        for name in known:
            if name == "copy" or name in (arguments.workloads or known):  # the others need its rows
                getattr(workloads, name)()
    print("\nThe lowest ceiling of each kind of work:", *workloads.summary, sep="\n")


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit("interrupted")
