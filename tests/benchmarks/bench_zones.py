"""Commits and bulk WAL between zones: a relay on loopback delays all traffic between the walproposer and three safekeepers.

Run as root: ``python -m tests.benchmarks.bench_zones [--round-trip-ms 50 0] [--seconds 3] [--bulk-mb 64]``. pgbench inserts
single rows into a stock Postgres. The baseline is the same walproposer without pipelining. A round trip of 0 is loopback
without the relay. The relay acknowledges TCP segments at once, so the kernel's send buffer does not limit bulk WAL here.
"""

import argparse
import asyncio
import statistics
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any

import psycopg

from neon_services.ground.lsn import WAL_SEGMENT_SIZE, parse_lsn
from neon_services.local.processes import give_to_services
from tests.benchmarks.relay import delayed
from tests.benchmarks.table import row
from tests.harness.waiting import until
from tests.support.walproposer_support import PlainPostgres
from tests.support.walproposer_world import World

CLIENTS = (1, 8, 64)
NO_PIPELINING = {"pipeline_after_ms": 3_600_000}


def latencies_ms(postgres: PlainPostgres, clients: int, seconds: int, round_trip_ms: float) -> list[float]:
    """Of every commit of one pgbench run.

    Behind the relay, clients commit at random times and are busy half of the time: without pauses they fall into step with the
    answers, which hides the wait for one.
    """
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "insert.sql").write_text("insert into t values (1)")
        command = [str(postgres.bin / "pgbench"), "-n", "-l", "-M", "prepared", "-f", "insert.sql", "-c", str(clients)]
        if round_trip_ms:
            command += ["--rate", str(clients * 500 / round_trip_ms)]
        subprocess.run([*command, "-T", str(seconds), postgres.dsn], cwd=directory, check=True, capture_output=True)
        (log,) = Path(directory).glob("pgbench_log.*")
        lines = [line.split() for line in log.read_text().splitlines()]
    # with a rate, pgbench adds the time by which the client began late, and logs that in the last column
    return [(int(line[2]) - (int(line[-1]) if round_trip_ms else 0)) / 1000 for line in lines]


def bulk_mb_s(postgres: PlainPostgres, megabytes: int) -> float:
    """One transaction that writes WAL and nothing else, until it is committed."""
    with psycopg.connect(postgres.dsn, autocommit=True) as session:
        began = time.perf_counter()
        message = "pg_logical_emit_message(true, '', repeat('x', 10000))"
        session.execute(f"select count({message}) from generate_series(1, %s)", (megabytes * 100,))
        return megabytes / (time.perf_counter() - began)


def is_offloaded(world: World) -> bool:
    statuses = [member.status(world.tenant, world.timeline) for member in world.safekeepers]
    return all(parse_lsn(status["flush_lsn"]) - parse_lsn(status["backup_lsn"]) < WAL_SEGMENT_SIZE for status in statuses)


async def measure(
    world: World, options: argparse.Namespace, round_trip_ms: float, settings: dict[str, Any]
) -> tuple[list[list[float]], float]:
    """With a new walproposer: the latencies for each number of clients, and the bulk throughput."""
    postgres, proposer = world.postgres, world.proposer(**settings)
    await proposer.start()
    start = (await proposer.event("ready"))["lsn"]
    if not postgres.process.running:
        await asyncio.to_thread(postgres.start)
    proposer.command(command="attach", host=str(postgres.base), port=postgres.port, user="cloud_admin", start_lsn=start)
    await proposer.event("attached")
    async with await psycopg.AsyncConnection.connect(postgres.dsn, autocommit=True) as session:
        await session.execute("drop table if exists t; create table t (n int)")
    latencies = [
        await asyncio.to_thread(latencies_ms, postgres, clients, options.seconds, round_trip_ms) for clients in CLIENTS
    ]
    throughput = await asyncio.to_thread(bulk_mb_s, postgres, options.bulk_mb)
    await until(lambda: is_offloaded(world), "the upload of the bulk WAL, which would slow the next run", 60)
    await proposer.close()
    return latencies, throughput


async def compare(world: World, options: argparse.Namespace, round_trip_ms: float) -> None:
    """Print the rows of one round trip."""
    settings: dict[str, Any] = {}
    if round_trip_ms:
        settings = {
            "safekeepers": [f"127.0.0.1:{delayed(member.pg_port, round_trip_ms / 1000)}" for member in world.safekeepers]
        }
    ours, our_bulk = await measure(world, options, round_trip_ms, settings)
    base, base_bulk = await measure(world, options, round_trip_ms, settings | NO_PIPELINING)
    where = f"{round_trip_ms:g} ms round trip" if round_trip_ms else "loopback"
    for clients, *both in zip(CLIENTS, ours, base, strict=True):
        if round_trip_ms:
            for percentile, target in ((50, "<= 1.15"), (90, "(stated)")):
                new, old = (statistics.quantiles(times, n=100)[percentile - 1] / round_trip_ms for times in both)
                what = f"{where}, -c {clients}: commit p{percentile} / without pipelining"
                row(what, f"{new:.2f} / {old:.2f} round trips", target)
        else:
            new, old = (len(times) / options.seconds for times in both)
            row(f"{where}, -c {clients}: commits / without pipelining", f"{new / old:.2f}  ({new:.0f} / {old:.0f} tps)", "1.0")
    row(f"{where}: bulk WAL / without pipelining", f"{our_bulk:.0f} / {base_bulk:.0f} MB/s", "(stated)")


async def run(options: argparse.Namespace, base: Path) -> None:
    world = World(base)
    try:
        await asyncio.to_thread(world.start)
        for round_trip_ms in options.round_trip_ms:
            await compare(world, options, round_trip_ms)
    finally:
        await world.close()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.bench_zones", description=__doc__)
    parser.add_argument("--round-trip-ms", type=float, nargs="+", default=[50, 0], help="up to four; 0: no relay")
    parser.add_argument("--seconds", type=int, default=3, help="of each pgbench run")
    parser.add_argument("--bulk-mb", type=int, default=64, help="WAL of the bulk transaction")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="neon-zones-") as directory:
        base = Path(directory)
        base.chmod(0o755)
        give_to_services(base)
        asyncio.run(run(options, base))


if __name__ == "__main__":
    main()
