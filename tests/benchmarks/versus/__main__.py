"""``make versus``: we and a Patroni cluster, one after the other, each on three lab hosts with the same disks, S3 and clients.

It needs root, Go, a quiet machine, and 55 GB of free disk space. Both sides have Debian 13's Postgres, TLS from
the clients, a proxy on another host than the primary's, and their history in S3. Traffic between the hosts is not encrypted,
because a lab's kernel may lack WireGuard. We have the production endpoint of ``init.yml``, without its second copy of the
backups and without Prometheus. ``patroni.py`` has the peer's tuning.

Each run of write transactions begins after a checkpoint, and lasts for three of the peer's checkpoint intervals, which are
half as long as ours. By default that gives the peer 15 minutes, and us our default. A shorter run shortens both, and so makes
the peer write more full pages to its WAL. Our pageserver compacts once for each of our checkpoints; by its defaults, it would
wait for 2.5 GB of WAL or for 100 minutes. Loads run without the disks' limits, and no run pays for the one before.
"""

import argparse
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator

from tests.benchmarks.versus import clients
from tests.benchmarks.versus.ours import Ours
from tests.benchmarks.versus.patroni import Patroni
from tests.benchmarks.versus.site import DISKS, UNLIMITED, cpu_seconds
from tests.stories.cluster import say

_STEADY = 0.8  #: the share of its highest rate at which the peer's queue does not grow
_COMMIT = "INSERT INTO pgbench_history VALUES (1, 1, 1, 1)"
_CACHED_READ = "\\set aid random(1, 100000)\nSELECT abalance FROM pgbench_accounts WHERE aid = :aid"
#: A sequential scan would not fill the shared buffers.
_BY_INDEX = "SET enable_seqscan = off; SET enable_bitmapscan = off; "
_WARM_UP = _BY_INDEX + "SELECT sum(abalance) FROM pgbench_accounts WHERE aid > 0"
_WARM_UP_TPCC = (
    _BY_INDEX + "SELECT sum(c_balance) FROM customer WHERE c_w_id > 0; SELECT sum(s_ytd) FROM stock WHERE s_w_id > 0"
)
_FAILOVER = "from a power loss to the next commit, s"
Figures = dict[str, float]


def _script(login, text: str, seconds: int, sessions: int) -> clients.Result:
    with tempfile.NamedTemporaryFile("w") as script:
        print(text, file=script, flush=True)
        clients.pgbench(login, 3, "-f", script.name, clients=sessions)  # fills the cache
        return clients.pgbench(login, seconds, "-f", script.name, clients=sessions)


def _writes(side, login, disk: str, work) -> clients.Result:
    """Run from a settled state, and print what each transaction has cost."""
    side.throttle(UNLIMITED)
    side.settle()
    side.rest()
    upkeep_before = side.upkeep(login)
    side.throttle(DISKS[disk])
    before, cpu_before, result = side.written(), cpu_seconds(), work()
    spent = ((name, 1e6 * seconds / result.transactions) for name, seconds in (cpu_seconds() - cpu_before).most_common(12))
    costs = (
        f"{(writes - was[0]) / result.transactions:.2f} writes of {(size - was[1]) / result.transactions / 1000:.1f} kB"
        for was, (writes, size) in zip(before, side.written(), strict=True)
    )
    say(f"{disk} disks: {result}; each transaction cost the disks {', '.join(costs)}")
    say(f"the run contained {dict(side.upkeep(login) - upkeep_before)}")
    say(f"and these microseconds of CPU time: {', '.join(f'{name} {microseconds:.0f}' for name, microseconds in spent)}")
    return result


def _pgbench(side, login, options, peers: Figures) -> Iterator[tuple[str, float]]:
    for disk in options.disks:
        name = f"pgbench, {disk} disks, transactions a second"
        rate = _writes(side, login, disk, lambda: clients.pgbench(login, options.seconds)).rate
        yield name, rate
        steady = f"--rate={_STEADY * peers.get(name, rate):.0f}"
        paced = _writes(side, login, disk, lambda steady=steady: clients.pgbench(login, max(10, options.seconds // 3), steady))
        yield f"pgbench, {disk} disks, 99th percentile at the peer's steady rate, ms", paced.p99_ms


def _power_loss_s(side, times: int) -> float:
    pauses = []
    for _ in range(times):
        side.rest()
        login, primary = side.login(), side.primary()
        side.throttle(DISKS["fast"])
        clients.pgbench(login, 5, "--rate=200")
        began = time.monotonic()
        side.lab("off", primary)
        login.wait_for(_COMMIT)
        pauses.append(time.monotonic() - began)
        side.lab("on", primary)
    say(f"pauses after a power loss: {', '.join(f'{pause:.1f} s' for pause in pauses)}")
    side.throttle(UNLIMITED)
    return statistics.median(pauses)


def _measure(side, options, peers: Figures) -> Iterator[tuple[str, float]]:
    clients.load_pgbench(login := side.login(), options.gigabytes)
    side.settle()
    side.back_up()
    login.sql(_WARM_UP)
    say(f"loaded {login.sql('SELECT pg_size_pretty(pg_database_size(current_database()))')[0][0]}")
    side.rest()
    side.throttle(DISKS["fast"])
    yield "cached reads a second", _script(login, _CACHED_READ, 15, clients.CLIENTS).rate
    yield "one client's commit, median, ms", _script(login, _COMMIT, 15, 1).median_ms
    ((moment,),) = login.sql("SELECT now()")  # soon after the backup, so the peer's restore replays little WAL
    yield from _pgbench(side, login, options, peers)
    yield _FAILOVER, (pause_s := _power_loss_s(side, options.failovers))
    if isinstance(side, Patroni):
        side.hurry()
        pause_s = _power_loss_s(side, options.failovers)
    yield f"{_FAILOVER}, the peer at its fastest", pause_s
    login = side.login()
    for name, work, *more in (
        ("a developer's copy", side.developers_copy),
        ("a restore to a time", side.restore, moment),
        ("a new replica", side.new_replica),
    ):
        with side.room_for_a_copy():
            side.rest()
            side.throttle(DISKS["fast"])
            yield f"{name}, to its first row, s", clients.timed(work, login, *more)
            side.throttle(UNLIMITED)
    if options.tpcc_gigabytes:
        (login := side.login()).sql("DROP TABLE pgbench_accounts")
        clients.load_tpcc(login, options.tpcc_gigabytes)
        login.sql(_WARM_UP_TPCC)
        for disk in options.disks:
            result = _writes(side, login, disk, lambda: clients.tpcc(login, options.seconds, options.tpcc_gigabytes))
            yield f"TPC-C, {disk} disks, transactions a second", result.rate
            yield f"TPC-C, {disk} disks, 99th percentile of new orders at full load, ms", result.p99_ms


def _figures(side, options, peers: Figures) -> Figures:
    figures = {}
    with side:
        side.deploy()
        with side.as_client():
            for name, figure in _measure(side, options, peers):
                say(f"{type(side).__name__}: {name}: {figure:.2f}")
                figures[name] = figure
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--gigabytes", type=float, default=5, help="of pgbench's tables")
    parser.add_argument("--tpcc-gigabytes", type=float, default=5, help="0 leaves TPC-C out")
    parser.add_argument("--seconds", type=int, default=2700, help="of each run of write transactions")
    parser.add_argument("--disks", nargs="+", choices=DISKS, default=list(DISKS))
    parser.add_argument("--failovers", type=int, default=3)
    options = parser.parse_args()
    subprocess.run(["git", "describe", "--always", "--dirty", "--exclude=*"], check=True)
    if options.tpcc_gigabytes:
        clients.install_tpcc()
    checkpoint_s = max(30, options.seconds // 3)
    peers = _figures(Patroni(checkpoint_s), options, {})
    ours = _figures(Ours(2 * checkpoint_s), options, peers)
    print("| | ours | Patroni | ratio |\n|---|---|---|---|")
    for name, figure in ours.items():
        print(f"| {name} | {figure:,.2f} | {peers[name]:,.2f} | {figure / peers[name]:.2f} |")


if __name__ == "__main__":
    main()
