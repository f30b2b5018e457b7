"""docs/operate/one-address.md on three servers, with four drivers at their default settings.

Times are printed: the deadlines only tell a failover from a client that hangs.
"""

import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.harness.manual import documented, example_files
from tests.harness.waiting import wait_until
from tests.stories.cluster import Cluster, Failed, say
from tests.stories.drivers import Clientele, Drivers, drivers
from tests.stories.endpoint import primary_with_standby
from tests.stories.layouts import EVERY_SERVICE, MORE_PACKAGES, SERVERS
from tests.stories.pools import pools
from tests.stories.steps import Steps

_SLEEP = "SELECT pg_sleep(3600)"
_SLEEPING = f"FROM pg_stat_activity WHERE query LIKE '{_SLEEP}%' AND state = 'active'"
_READY = "import sys, urllib.request; urllib.request.urlopen(f'http://{sys.argv[1]}/ready', timeout=5)"
_CPU_SHARES = Path(__file__).with_name("cpu_shares.py").read_text()


@contextmanager
def deployed() -> Iterator[Cluster]:
    with Cluster("one-address", EVERY_SERVICE | {"object_store": {"store": {}}}) as cluster:
        cluster.variables |= {
            "firewall_other_ports": "closed",
            "projects_hostaddr": "",
            "projects_uri_file": str(cluster.home / "uri"),
        }
        cluster.make_hosts("store", *SERVERS, also=MORE_PACKAGES)
        connect_to(cluster, deploy_floating_address(cluster))
        yield cluster


def connect_to(cluster: Cluster, address: str) -> None:
    """The story's own clients take the string with timeouts, and the drivers the plain one."""
    cluster.connection.write_text(f"{(cluster.home / 'uri.libpq').read_text().strip()}&hostaddr={address}")


def clientele(cluster: Cluster, address: str) -> Clientele:
    authority = Path(cluster.variables["endpoint_certificate_dir"], "ca-private.pem")
    return Clientele(cluster, (cluster.home / "uri").read_text().strip(), address, authority)


@contextmanager
def connected(cluster: Cluster, address: str) -> Iterator[Drivers]:
    connect_to(cluster, address)
    cluster.ask("CREATE TABLE IF NOT EXISTS drivers (number int)")
    with drivers(clientele(cluster, address)) as running:
        yield running


def holders(cluster: Cluster, hosts: tuple[str, ...] = SERVERS) -> list[str]:
    address = cluster.variables["proxy_floating_address"]
    return [host for host in hosts if f" {address}/32 " in cluster.lab("exec", host, "--", "ip", "-oneline", "address")]


def on_all(cluster: Cluster, *command: str) -> None:
    for host in SERVERS:
        cluster.lab("exec", host, "--", *command)


def ready(cluster: Cluster) -> list[str]:
    """The hosts whose proxy is ready."""
    ask = """python3 -c "$0" $(systemctl cat proxy | grep -oP -- '--http \\K\\S+') 2>/dev/null && echo ready || echo not"""
    return [host for host in SERVERS if cluster.lab("exec", host, "--", "sh", "-c", ask, _READY) == "ready\n"]


def wait_until_whole(cluster: Cluster) -> None:
    """Every proxy is ready, and the endpoint has its standby again."""

    def is_whole() -> bool:
        status = cluster.lab("exec", "one", "--", "sh", "-c", "neon-admin status 2>&1 || true")
        return bool(primary_with_standby(cluster)) and "Healthy" in status and len(ready(cluster)) == len(SERVERS)

    wait_until(is_whole, "the cluster to be whole", 300, interval=1)


def survive(cluster: Cluster, clients: Drivers, what: str, fault: Callable[[], object], *, waiting: bool) -> None:
    """With ``waiting``, the fault meets sessions that wait for an answer and send nothing."""
    clients.send()
    clients.finish()
    if waiting:
        cluster.ask(f"SELECT pg_terminate_backend(pid, 10000) {_SLEEPING}")
        clients.send(_SLEEP)
        wait_until(lambda: cluster.ask(f"SELECT count(*) {_SLEEPING}") == [[len(clients.names)]], "the drivers to wait", 60)
    fault()
    if not waiting:
        clients.send()
    times = ", ".join(f"{name} {seconds} s" for name, (seconds, _) in sorted(clients.finish().items()))
    say(f"{what}: committed again after {times} (load {os.getloadavg()[0]:.1f})")


def isolate(cluster: Cluster, host: str) -> None:
    """It still reaches the clients and the bucket."""
    for other in sorted({*SERVERS} - {host}):
        cluster.lab("drop", host, other)


def expect_no_errors(clients: Drivers, what: str) -> None:
    clients.send()
    if failed := [name for name, (_, errors) in clients.finish().items() if errors]:
        raise Failed(f"{what} has ended the sessions of {', '.join(failed)}")


@contextmanager
def without_control_planes(cluster: Cluster) -> Iterator[None]:
    on_all(cluster, "systemctl", "stop", "control_plane")
    wait_until(lambda: not ready(cluster), "all proxies to be unready", 60)
    yield
    on_all(cluster, "systemctl", "start", "control_plane")
    wait_until_whole(cluster)


def floating_address(cluster: Cluster) -> None:
    with connected(cluster, cluster.variables["proxy_floating_address"]) as clients:
        move_floating_address(cluster, clients)
        keep_floating_address(cluster, clients)


def remove_floating_address(cluster: Cluster) -> None:
    cluster.play_once("site.yml", "--tags", "proxy", "-e", "proxy_floating_address=")
    wait_until(lambda: not holders(cluster), "the address to expire", 30)
    on_all(cluster, "sh", "-c", "! ls /etc/neon /etc/systemd/system | grep floating")
    cluster.variables["proxy_floating_address"] = ""


def deploy_floating_address(cluster: Cluster) -> str:
    cluster.variables["proxy_floating_address"] = "192.0.2.10"
    cluster.play_once("site.yml", fails_with="proxy_floating_address is 192.0.2.10, which is in none of its Ethernet subnets")
    address = cluster.variables["proxy_floating_address"] = cluster.floating_address()
    cluster.play_once("site.yml", "--check", "--tags", "proxy")
    cluster.play("site.yml")
    before = holders(cluster)
    if re.search("changed=[^0]", cluster.play_once("site.yml", "--tags", "proxy,firewall")) or holders(cluster) != before:
        raise Failed("a second run has changed something")
    return address


def move_floating_address(cluster: Cluster, clients: Drivers) -> None:
    def restart(host: str) -> None:
        cluster.lab("exec", host, "--", "systemctl", "restart", "--no-block", "proxy")

    for what, fault, repair in (
        ("the holder's proxy restarts", restart, lambda _: None),
        ("the holder loses power", lambda host: cluster.lab("off", host), lambda host: cluster.lab("on", host)),
        ("the holder is isolated", lambda host: isolate(cluster, host), lambda host: cluster.lab("heal", host)),
    ):
        wait_until_whole(cluster)
        (holder,) = holders(cluster)
        survive(cluster, clients, what, lambda fault=fault, holder=holder: fault(holder), waiting=True)
        (successor,) = holders(cluster, tuple({*SERVERS} - {holder}))
        if what == "the holder is isolated":
            wait_until(lambda successor=successor: holders(cluster) == [successor], f"{holder} to give the address up", 30)
        repair(holder)
        wait_until_whole(cluster)
        if holders(cluster) != [successor]:
            raise Failed(f"the address has not stayed on {successor} when {holder} returned")


def keep_floating_address(cluster: Cluster, clients: Drivers) -> None:
    (holder,) = holders(cluster)
    clients.send()
    clients.finish()
    with without_control_planes(cluster):
        for _ in range(20):  # longer than the holder's grace
            expect_no_errors(clients, "the outage of the control planes")
            if holders(cluster) != [holder]:
                raise Failed(f"the address has left {holder} without control planes")
    expect_no_errors(clients, "the return of the control planes")
    other = min({*SERVERS} - {holder, primary_with_standby(cluster)})
    before = moves_to(cluster, other)
    isolate(cluster, other)
    wait_until(lambda: other not in ready(cluster), f"{other} to notice its isolation", 60)
    for _ in range(20):
        expect_no_errors(clients, f"the isolation of {other}")
    cluster.lab("heal", other)
    wait_until_whole(cluster)
    expect_no_errors(clients, f"the return of {other}")
    if moves_to(cluster, other) != before:
        raise Failed(f"the isolated host {other} has taken the address")


def moves_to(cluster: Cluster, host: str) -> int:
    """Since it has booted."""
    return cluster.lab("exec", host, "--", *documented("journalctl --unit floating_address").split(), "--boot").count(" took ")


def reboot(cluster: Cluster) -> None:
    """An interrupted run has left a host drained."""
    cluster.play_once("playbooks/reboot.yml", "--limit", "one", kill_at="TASK [Reboot the host]")
    wait_until(lambda: len(ready(cluster)) == len(SERVERS) and holders(cluster), "host one to be up", 300)
    with cluster.clients() as log, pools(clientele(cluster, cluster.variables["proxy_floating_address"])) as pooled:
        log.goes_on()
        (holder,) = holders(cluster)
        output = cluster.play_once("playbooks/reboot.yml", "--limit", ",".join(SERVERS))
        if re.search(r"WARNING\]: (?!Could not match)", output):
            raise Failed("reboot.yml warns")
        log.goes_on()
    log.judge(cluster)
    pooled.judge()
    order = re.findall(r"TASK \[Reboot the host\].*\nchanged: \[(\w+)", output)
    if order[-1] != holder or sum(moves_to(cluster, host) for host in SERVERS) != 1:
        raise Failed(f"the address was on {holder}, and has not moved just once in the reboots of {order}")
    if "draining" in (nodes := cluster.lab("exec", "one", "--", "neon-admin", "nodes")):
        raise Failed(f"a node is still drained:\n{nodes}")


def load_balancer(cluster: Cluster) -> None:
    """HAProxy runs on the bucket's host, and only the clients' own address is allowed."""
    remove_floating_address(cluster)
    balancer = cluster.address("store")
    cluster.variables["proxy_load_balancers"] = [balancer]
    cluster.variables["firewall_other_ports"] = "open"
    cluster.variables["neon_projects"][0]["allowed_ips"] = [re.sub(r"\d+$", "1", balancer), cluster.variables["mesh_network"]]
    cluster.play("site.yml")
    config = example_files("operate/one-address.md")["/etc/haproxy/haproxy.cfg"]
    config = re.sub(r"192\.0\.2\.(\d)", lambda found: cluster.address(SERVERS[int(found[1]) - 1]), config)
    install = 'apt-get -qqy install haproxy >/dev/null; echo "$0" > /etc/haproxy/haproxy.cfg; systemctl restart haproxy'
    cluster.lab("exec", "store", "--", "sh", "-ec", install, config)
    with connected(cluster, balancer) as clients:
        lose_fallback_proxy(cluster, clients)
        for host in SERVERS:
            wait_until_whole(cluster)
            used = host == proxy_in_use(cluster)
            what = f"{host}, whose proxy is {'' if used else 'not '}in use, loses power"
            survive(cluster, clients, what, lambda host=host: cluster.lab("off", host), waiting=used)
            cluster.lab("on", host)
        wait_until_whole(cluster)
        clients.send()
        clients.finish()
        host = proxy_in_use(cluster)
        survive(cluster, clients, "the proxy in use is isolated", lambda: isolate(cluster, host), waiting=False)
        cluster.lab("heal", host)
        wait_until_whole(cluster)
    with pools(clientele(cluster, balancer)) as pooled:
        cluster.lab("exec", proxy_in_use(cluster), "--", "systemctl", "restart", "proxy")
    pooled.judge()


def lose_fallback_proxy(cluster: Cluster, clients: Drivers) -> None:
    """Sessions that began while no proxy was ready stay on HAProxy's fallback backend."""

    def outages() -> int:
        return cluster.lab("exec", "store", "--", "journalctl", "--unit", "haproxy").count("'postgres' has no server")

    wait_until_whole(cluster)
    before = outages()
    with without_control_planes(cluster):
        wait_until(lambda: outages() > before, "HAProxy to use its fallback", 60)
        clients.send()
        clients.finish()
    host = proxy_in_use(cluster)
    survive(cluster, clients, "the fallback's proxy loses power", lambda: cluster.lab("off", host), waiting=True)
    cluster.lab("on", host)


def proxy_in_use(cluster: Cluster) -> str:
    sockets = cluster.lab("exec", "store", "--", "ss", "-Htn", "state", "established", "dport", "5432")
    (host,) = (host for host in SERVERS if f"{cluster.address(host)}:5432" in sockets)
    return host


def idle(cluster: Cluster) -> None:
    """A measurement: the endpoint and its standby run, and no client is connected."""
    wait_until_whole(cluster)
    for host in SERVERS:
        shares = cluster.lab("exec", host, "--", "python3", "-c", _CPU_SHARES).strip()
        say(f"idle, {host}: {shares} (load {os.getloadavg()[0]:.1f})")


_STEPS = {"idle": idle, "floating-address": floating_address, "reboots": reboot, "load-balancer": load_balancer}
PARTS = {"one-address": Steps(deployed, _STEPS)}
