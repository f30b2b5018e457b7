"""Debian 13 in QEMU, for what containers cannot show: cgroup v2 limits, the kernel's WireGuard, the boot order and a power-off.

The virtual server has the control plane, the proxy, the computes and a safekeeper: more services would use up the emulated CPU
while idle. Two containers have the rest, and one of them compiles the libraries.
"""

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from tests.harness.waiting import wait_until
from tests.stories.cluster import Cluster, Failed, Groups, Log, say

NAME = "real-kernel"
GROUPS: Groups = {
    "storage_broker": {"box": {}},
    "object_store": {"box": {}},
    "pageservers": {"box": {"pageserver_node_id": 1}},
    "safekeepers": {host: {"safekeeper_node_id": number} for number, host in enumerate(("server", "box", "spare"), 1)},
    "control_plane": {"server": {}},
    "computes": {"server": {}},
    "proxies": {"server": {}},
}
_SERVICES = ("safekeeper@1", "control_plane", "compute_agent", "proxy")
_COMPUTE_UNITS = 0.5  # half a CPU, and 2 GiB
_PATIENCE_S = 900
_AGENT = "/sys/fs/cgroup/system.slice/compute_agent.service"
#: On the server: the counters of the one endpoint that runs, and the time of reading them.
_COUNTERS = f"""
import json, pathlib, time
(group,) = pathlib.Path('{_AGENT}').glob('ep-*')
files = [group / name for name in ('cpu.stat', 'memory.stat')]
lines = [line.split() for file in files if file.exists() for line in file.read_text().splitlines()]
print(json.dumps(dict([(name, int(value)) for name, value in lines], now_s=time.monotonic())))
"""
_BUSY = "DO $$ BEGIN WHILE clock_timestamp() < now() + interval '120 s' LOOP END LOOP; END $$"
_OUTGROW_MEMORY = """DO $$ DECLARE a text[]; BEGIN
    FOR i IN 1..3000 LOOP a[i] = repeat('x', 1000000 + i); END LOOP;
    RAISE 'a query has used more than the memory of its endpoint';
EXCEPTION WHEN out_of_memory OR query_canceled THEN END $$"""


def run() -> None:
    with Cluster(NAME, GROUPS) as cluster:
        deploy(cluster)
        check_wireguard(cluster)
        check_limits(cluster)
        check_restart_of_agent(cluster)
        with cluster.clients(pause_s=1, outage_s=_PATIENCE_S) as log:
            cut_power(cluster, log)
            check_boot(cluster, log)
        wait_until(lambda: answers(cluster), "the endpoint", _PATIENCE_S)
        log.judge(cluster)


def deploy(cluster: Cluster) -> None:
    main = {"name": "main", "endpoint": {"compute_units": _COMPUTE_UNITS, "suspend_after_s": -1}}
    cluster.variables |= {"neon_projects": [{"name": "shop", "branches": [main]}], "ansible_timeout": 120}
    cluster.variables["projects_verify_timeout_s"] = _PATIENCE_S
    cluster.make_hosts("box", "spare")
    cluster.make_hosts("server", virtual=True)
    cluster.play("site.yml")


def on_server(cluster: Cluster, *command: str) -> str:
    return cluster.lab("exec", "server", "--", *command)


def counters(cluster: Cluster) -> dict[str, float]:
    return json.loads(on_server(cluster, "python3", "-c", _COUNTERS))


def answers(cluster: Cluster) -> bool:
    try:
        return cluster.ask("SELECT 1") == [[1]]
    except subprocess.CalledProcessError:
        return False


def check_wireguard(cluster: Cluster) -> None:
    """The deployment has verified the mesh, in which the container has wireguard-go."""
    (link,) = json.loads(on_server(cluster, "ip", "-json", "-details", "link", "show", "neon"))
    if (kind := link["linkinfo"]["info_kind"]) != "wireguard":
        raise Failed(f"the mesh's interface is of the kind {kind}, although the kernel has WireGuard")


def check_limits(cluster: Cluster) -> None:
    """A busy query gets the endpoint's share of a CPU. A query that needs too much memory ends, and no service does."""
    wait_until(lambda: answers(cluster), "the endpoint", _PATIENCE_S)
    services = main_processes(cluster)
    with highest_weight(cluster):
        before = counters(cluster)
        cluster.ask(_BUSY)
        after = counters(cluster)
    cpus = (after["usage_usec"] - before["usage_usec"]) / 1e6 / (after["now_s"] - before["now_s"])
    # The endpoint is idle while the client connects and while ssh reads the counters.
    if not 0.7 * _COMPUTE_UNITS < cpus < 1.1 * _COMPUTE_UNITS or after["nr_throttled"] == before["nr_throttled"]:
        raise Failed(f"a busy endpoint of {_COMPUTE_UNITS} compute units has used {cpus:.2f} CPUs")
    cluster.ask(_OUTGROW_MEMORY)
    if kills_by_cgroup(cluster) or main_processes(cluster) != services:
        raise Failed("a query that needs too much memory has not failed alone")
    if int(on_server(cluster, "sh", "-c", f"cat {_AGENT}/ep-*/memory.max")) != 2 << 30:
        raise Failed("the kernel does not limit the endpoint's memory")
    say(f"a busy endpoint used {cpus:.3f} CPUs")


@contextmanager
def highest_weight(cluster: Cluster) -> Iterator[None]:
    """The idle services saturate the emulated CPU. With this weight, only ``cpu.max`` holds the endpoint back."""
    files = f"{_AGENT}/cpu.weight {_AGENT}/ep-*/cpu.weight"
    saved = on_server(cluster, "sh", "-ec", f"grep -H . {files}; echo 10000 | tee {files} >/dev/null")
    yield
    weights = (line.rpartition(":") for line in saved.splitlines())
    on_server(cluster, "sh", "-ec", ";".join(f"echo {weight} >{file}" for file, _, weight in weights))


def kills_by_cgroup(cluster: Cluster) -> int:
    return on_server(cluster, "dmesg").count("oom_memcg=/system.slice/compute_agent.service/ep-")


def main_processes(cluster: Cluster) -> list[str]:
    return on_server(cluster, "systemctl", "show", "--value", "--property=MainPID", *_SERVICES).split()


def check_restart_of_agent(cluster: Cluster) -> None:
    """The memory that an endpoint has already must still count, also while no agent runs."""
    started, before = cluster.ask("SELECT pg_postmaster_start_time()::text"), counters(cluster)
    for action in ("stop", "start"):
        on_server(cluster, "systemctl", action, "compute_agent")
        now = counters(cluster)
        if now.get("shmem", 0) < before["shmem"] or now.get("nr_throttled", 0) < before["nr_throttled"]:
            raise Failed(f"after the agent's {action}, the kernel has forgotten what the endpoint uses: {before} became {now}")
    wait_until(lambda: answers(cluster), "the endpoint, whose CPU weight is below the new agent's", _PATIENCE_S)
    if cluster.ask("SELECT pg_postmaster_start_time()::text") != started:
        raise Failed("the restart of the agent has restarted the endpoint")
    check_limits(cluster)


def cut_power(cluster: Cluster, log: Log) -> None:
    """Of the quorum that comes back, only the server's safekeeper has had the last commits: its disk must hold them."""
    cluster.lab("exec", "spare", "--", "systemctl", "stop", "safekeeper@3")
    log.goes_on(20, _PATIENCE_S)
    cluster.lab("off", "server")
    cluster.lab("exec", "box", "--", "systemctl", "stop", "safekeeper@2")
    cluster.lab("exec", "spare", "--", "systemctl", "start", "safekeeper@3")
    cluster.lab("on", "server")


def check_boot(cluster: Cluster, log: Log) -> None:
    """Without an operator: the firewall, the network, the mesh and then every service start, and none fails."""
    log.goes_on(20, _PATIENCE_S)
    on_server(cluster, "systemctl", "is-system-running", "--wait")  # fails if any unit has

    def times(name: str) -> dict[str, int]:
        units = ("neon-firewall", "systemd-networkd", "neon-mesh", *_SERVICES)
        shown = on_server(cluster, "systemctl", "show", "--value", f"--property={name}TimestampMonotonic", *units)
        return dict(zip(units, map(int, shown.split()), strict=True))

    ready, started = times("ActiveEnter"), times("InactiveExit")
    order = [("neon-firewall", "systemd-networkd"), ("systemd-networkd", "neon-mesh"), ("safekeeper@1", "compute_agent")]
    for first, second in (*order, *(("neon-mesh", service) for service in _SERVICES)):
        if not 0 < ready[first] <= started[second]:
            raise Failed(f"{second} was started before {first} was ready")
    # When all start at once on the emulated CPU, some miss their time limit, and systemd starts them again.
    journal = on_server(cluster, "journalctl", "--boot", "--output=cat", "_PID=1").splitlines()
    if failures := [line for line in journal if "Failed with result" in line and "'timeout'" not in line]:
        raise Failed(f"units have failed during the boot: {failures}")
    check_wireguard(cluster)
    say(on_server(cluster, "systemd-analyze").splitlines()[0])
