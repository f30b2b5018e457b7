"""pgbench against two servers in turn: ratios of paired runs, so that a noisy machine disturbs both alike."""

import re
import statistics
import subprocess


def _run(major: int, server: int | str, arguments: list[str], timeout_s: int) -> str:
    """``server`` is a connection string, or the port of a server on loopback."""
    if isinstance(server, int):
        server = f"host=127.0.0.1 port={server} user=cloud_admin dbname=postgres"
    command = [f"/usr/lib/postgresql/{major}/bin/pgbench", *arguments, server]
    done = subprocess.run(command, capture_output=True, text=True, env={"PGPASSWORD": "cloud_admin"}, timeout=timeout_s)
    if done.returncode != 0:
        raise RuntimeError(f"pgbench failed: {done.stdout}\n{done.stderr}")
    return done.stdout


def tps(major: int, port: int | str, arguments: list[str], seconds: int) -> float:
    """Transactions a second of one run."""
    printed = _run(major, port, ["-n", "-M", "prepared", "-T", str(seconds), *arguments], seconds + 120)
    found = re.search(r"tps = ([0-9.]+) \(without", printed)
    # connecting counts against -T, so on a slow machine many clients may leave no time for a transaction
    assert found or seconds < 60, printed
    return float(found[1]) if found else tps(major, port, arguments, 2 * seconds)


def load(major: int, port: int | str, scale: int) -> None:
    """Fill a server with pgbench's tables."""
    _run(major, port, ["-i", "-q", "-s", str(scale)], 900)


def paired(
    major: int, ours: int | str, baseline: int | str, arguments: list[str], seconds: int, pairs: int
) -> tuple[float, float, float]:
    """(median ratio ours/baseline, median tps of ours, of the baseline); the order alternates from pair to pair."""
    ratios, our_tps, base_tps = [], [], []
    for number in range(pairs):
        order = [ours, baseline] if number % 2 == 0 else [baseline, ours]
        result = {port: tps(major, port, arguments, seconds) for port in order}
        ratios.append(result[ours] / result[baseline])
        our_tps.append(result[ours])
        base_tps.append(result[baseline])
    return statistics.median(ratios), statistics.median(our_tps), statistics.median(base_tps)
