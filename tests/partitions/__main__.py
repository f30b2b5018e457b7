"""Inject faults in a random order into three hosts under clients, and print what each cost. Needs root.

The limits of time stretch with the load of the machine; the printed times do not.
"""

import argparse
import random
import re
import shutil
import sys
import time
from pathlib import Path

from tests.harness import seeds
from tests.harness.waiting import wait_until
from tests.health.world import slowness
from tests.partitions.clients import ADDRESS, Database
from tests.partitions.cluster import Cluster
from tests.partitions.faults import FAULTS

_LOGS = Path(__file__).resolve().parents[2] / "build/partitions"
_STEADY_S = 3  # a longer wait for a commit is a pause
_ANSWERING = ("isolated", "one-way", "link")  # faults during which the victim's own alerts are judged, too
_WATCHED_S = 8  # after the limit, for work that would move again


def places(cluster, databases):
    """By database: the host of its endpoint, and the counts of its endpoint's and its tenant's moves."""
    projects = cluster.state().projects
    found = {one: (projects[one.project_id], projects[one.project_id].endpoints[one.endpoint_id]) for one in databases}
    return {one: (endpoint.compute_host, endpoint.moves, project.failovers) for one, (project, endpoint) in found.items()}


def moves(before, after):
    """By database, of its endpoint and of its tenant."""
    return {one: (after[one][1] - count, len({*after[one][2]} - {*failovers})) for one, (_, count, failovers) in before.items()}


def holders(cluster):
    return [host for host in cluster.hosts if host.holds_address()]


def wait_until_healthy(cluster, databases):
    since = time.monotonic()
    wait_until(lambda: all(one.commits[-1:] > [since] for d in databases for one in d.committers), "all clients", 180)
    wait_until(lambda: not any(host.problems() for host in cluster.hosts), "a healthy status", 300, interval=2)
    wait_until(lambda: all(host.is_ready() for host in cluster.hosts), "ready proxies", 60)
    wait_until(lambda: len(holders(cluster)) == 1, "one holder of the address", 60)
    for database in (one for one in databases if one.has_standby):
        wait_until(lambda one=database: one.endpoint()["standby_state"] == "active", "the standby", 120, interval=1)


def pile_up_wal(cluster, databases, victim, megabytes):
    """The worst case of a host's loss: the endpoint's start waits until another pageserver has ingested all of it."""
    database = next(one for one, (host, _, _) in places(cluster, databases).items() if host == victim.name)
    state = cluster.state()
    (node_id,) = (i for i, node in state.pageservers.items() if node.host == victim.ip)
    cluster.control.operate("PUT", f"/tenant/{state.projects[database.project_id].tenant}/migrate", {"node_id": node_id})
    database.write_wal(megabytes)
    wait_until_healthy(cluster, databases)


def try_fault(cluster, databases, name, rng):
    """What has gone wrong."""
    fault, (victim, other, spared) = FAULTS[name], rng.sample(cluster.hosts, 3)
    before = places(cluster, databases)
    if name != "isolated" and not any(host == victim.name for host, _, _ in before.values()):  # an idle host has less to lose
        busy = before[rng.choice(databases)][0]
        victim, other, spared = sorted(cluster.hosts, key=lambda host: host.name != busy)
    (holder,) = holders(cluster)
    if fault.holds is not None:
        victim, other, spared = sorted((victim, other, spared), key=lambda host: (host is holder) != fault.holds)
    if fault.backlog_mb:
        pile_up_wal(cluster, databases, victim, fault.backlog_mb)
    owed = [(d, one) for d in databases for one in d.committers if fault.spares_victim or one.proxy is not victim]
    owed = [(d, one) for d, one in owed if one.proxy is not ADDRESS or not fault.breaks_address]
    keeps_address = holder not in (victim, other)[: max(fault.moves_endpoints, name.startswith(("proxy-", "address-")))]
    begin, stretch, wrong = time.monotonic(), slowness(), []

    def is_over():
        nonlocal stretch
        now, stretch = time.monotonic(), max(stretch, slowness())
        is_steady = all(one.commits[-1] > now - _STEADY_S for _, one in owed)
        return now > begin + fault.limit_s * (1 if is_steady else stretch) + _WATCHED_S

    with fault.inject(cluster, victim, other):
        wait_until(is_over, "the end of the fault", 600, interval=0.5)
        end, said, ready = time.monotonic(), "; ".join(spared.problems()), [host.is_ready() for host in (victim, spared)]
        during, holding = places(cluster, databases), holders(cluster)
        alarms = {host: host.alarms() for host in cluster.hosts if host is not victim or name.startswith(_ANSWERING)}
    pauses = {(d, one): one.pauses(begin, end) for d, one in owed}
    lost = {(d, one): sum(at > begin for at in one.lost_sessions) for d, one in owed}
    for (database, one), found in pauses.items():
        who = f"the client of {database.name} at {one.proxy}"
        if any(last - first > _STEADY_S * stretch and last > begin + fault.limit_s * stretch for first, last in found):
            wrong.append(f"{who} is not served: {one.error}")
        is_spared = before[database][0] not in (victim.name, other.name)[: fault.moves_endpoints]
        if lost[database, one] and is_spared and (one.proxy is not ADDRESS or keeps_address):
            wrong.append(f"{who} has lost a session to another host's fault: {one.error}")
    if not re.search(fault.words, said):
        wrong.append(f"the status says {said!r}")
    if not ready[1] or (ready[0] and name in ("isolated", "isolated-holder", "frozen", "power")):
        wrong.append(f"the readiness of {victim} and {spared} is {ready}")
    if not name.startswith("bucket"):  # a control plane without the bucket wakes no endpoint
        wrong += [f"ClientsFail on {host}: {found}" for host, found in alarms.items() if bool(found) != fault.breaks_address]
    wait_until_healthy(cluster, databases)
    if not fault.breaks_address and (holders(cluster) != holding or (keeps_address and holding != [holder])):
        wrong.append(f"the address was on {holder}, then on {list(map(str, holding))}, and is on {holders(cluster)[0]}")
    made, healing = moves(before, during), moves(during, places(cluster, databases))
    most = 0 if name in ("loss", "delay", "slow-disk", "bucket") else 2
    wrong += [f"{one.name} has moved {counts} times" for one, counts in made.items() if max(counts) > most]
    wrong += [f"{one.name} has moved {counts} times at the healing" for one, counts in healing.items() if max(counts) > 1]
    if name in ("hung-disk", "full-disk", "drain") and any(host == victim.name for host, _, _ in during.values()):
        wrong.append(f"an endpoint is still on {victim}")

    def longest_s(standby):
        return max(last - first for (d, _), found in pauses.items() if d.has_standby == standby for first, last in found)

    floating = [key for key in pauses if key[1].proxy is ADDRESS]
    floating_s = max((last - first for key in floating for first, last in pauses[key]), default=0)

    print(
        f"{name:16}{victim.name:6} ran {','.join(d.name for d in databases if before[d][0] == victim.name) or '-':22}"
        f"pause {longest_s(False):4.1f} s, with a standby {longest_s(True):4.1f} s; {sum(lost.values())} broken sessions; "
        f"at the address{' (held there)' * (holder is victim)} {floating_s:.1f} s"
        f" and {sum(lost[key] for key in floating)}; "
        f"moves of endpoints, tenants: {[sum(counts) for counts in zip(*made.values(), strict=True)]}, "
        f"at the healing {sum(map(sum, healing.values()))}; load x{stretch:.1f}",
        flush=True,
    )
    return [f"{name} of {victim}: {text}" for text in wrong]


def main():
    parser = argparse.ArgumentParser("python -m tests.partitions", description=__doc__.splitlines()[0])
    parser.add_argument("faults", nargs="*", metavar="FAULT", help=f"by default all: {', '.join(FAULTS)}")
    parser.add_argument("--rounds", type=int, default=1, help="how often each")
    arguments = parser.parse_args()
    if unknown := set(arguments.faults) - FAULTS.keys():
        parser.error(f"there is no fault {min(unknown)}: choose from {', '.join(FAULTS)}")
    rng, names = random.Random(seeds.current()), (arguments.faults or list(FAULTS)) * arguments.rounds
    rng.shuffle(names)
    shutil.rmtree(_LOGS, ignore_errors=True)
    _LOGS.mkdir(parents=True)
    print(f"NEON_SEED={seeds.current()}; the services' logs are in {_LOGS}", flush=True)
    with Cluster(_LOGS).running() as cluster:
        kinds = {"standby": True, "plain": False, "second": False}
        databases = [Database(cluster, name, standby=standby, seed=rng.getrandbits(32)) for name, standby in kinds.items()]
        wait_until_healthy(cluster, databases)
        wrong = []
        for name in names:
            wrong += (found := try_fault(cluster, databases, name, rng))
            print(*found, sep="\n", end="\n" if found else "", flush=True)
        wrong += (found := [f"{one.name}: {text}" for one in databases for text in one.verdict()])
        commits = sum(d.history.history.acknowledged + sum(len(one.commits) for one in d.committers) for d in databases)
    print(f"{commits} commits were acknowledged; their history is {found or 'possible'}; {len(wrong)} findings")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
