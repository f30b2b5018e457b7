"""An inventory as people type it, on hosts as they are: DNS names, quoted values, data in /home, links with an MTU of 1450.

The names are those of secondary addresses, from which the hosts send nothing unasked.
"""

import copy
import json
import re

from tests.stories.cluster import Cluster, Failed
from tests.stories.layouts import TWO_PROXIES

NAME = "typed"
_HOSTS = ("one", "two", "three")

#: On a host: a server behind a new link answers from the port of DHCPv6, and from another. Prints what has come through.
_DHCPV6 = """
import ctypes, os, socket, subprocess
def ip(*commands):
    subprocess.run(["ip", "-batch", "-"], input="\\n".join(commands), text=True, check=True)
client = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
client.bind(("::", 546))
client.settimeout(20)
host, libc = os.open("/proc/self/ns/net", os.O_RDONLY), ctypes.CDLL(None)
assert libc.unshare(0x40000000) == 0
server = os.open("/proc/self/ns/net", os.O_RDONLY)
ip(f"link add server type veth peer client netns {os.getppid()}")
ip("address add fe80::1/64 dev server nodad", "link set server up")
assert libc.setns(host, 0) == 0
ip("address add fe80::2/64 dev client nodad", "link set client up")
assert libc.setns(server, 0) == 0
for port in (548, 547):
    answer = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    answer.bind(("::", port))
    answer.sendto(b"%d" % port, ("fe80::2", 546, 0, socket.if_nametoindex("server")))
print(client.recv(9).decode())
"""


def check_host(cluster: Cluster, host: str, safekeeper: int) -> None:
    """It has a closed firewall, and that safekeeper."""
    if (port := cluster.lab("exec", host, "--", "sh", "-c", 'python3 -c "$0"; exit', _DHCPV6).strip()) != "547":
        raise Failed(f"the closed firewall lets in port {port}, and should let in DHCPv6 alone")
    # What systemd has read: a lab without CAP_SYS_RESOURCE cannot lower the score of the process.
    score = ["systemctl", "show", "--value", "--property=OOMScoreAdjust", f"safekeeper@{safekeeper}"]
    if (found := int(cluster.lab("exec", host, "--", *score))) >= 0:
        raise Failed(f"the safekeeper's OOM score is adjusted by {found}")


def run() -> None:
    groups = copy.deepcopy(TWO_PROXIES)
    for members in groups.values():
        for host, variables in members.items():
            members[host] = {name: str(value) for name, value in variables.items()}
    groups["computes"]["three"]["firewall_enabled"] = "no"
    with Cluster(NAME, groups) as cluster:
        cluster.make_hosts(*_HOSTS, also="postgresql-17-rum,postgresql-17-pgaudit")
        named = {host: ".1".join(cluster.address(host).rsplit(".", 1)) for host in _HOSTS}
        names = "".join(f"{address} {host}.example.test\\n" for host, address in named.items())
        for host in _HOSTS:
            cluster.lab("exec", host, "--", "ip", "address", "add", f"{named[host]}/24", "dev", "eth0")
            cluster.lab("exec", host, "--", "sh", "-ec", f"printf '{names}' >> /etc/hosts")
        # The hosts' own interfaces keep 1500, so they cannot learn of the limit.
        for link in json.loads(cluster.lab("run", "--", "ip", "-json", "link", "show", "type", "veth")):
            cluster.lab("run", "--", "ip", "link", "set", link["ifname"], "mtu", "1450")
        cluster.variables |= {
            "neon_address": "{{ inventory_hostname }}.example.test",
            "neon_extensions": "rum, pgaudit",
            "safekeeper_pg_port": "5460",
            "proxy_pg_port": "5432",
            "compute_agent_max_running": "0",
            "pageserver_recovery_drill": "false",
            "firewall_other_ports": "closed",
            "firewall_client_network": "10.203.0.0/16, 192.0.2.0/24",
            **{f"{service}_data_dir": f"/home/neon/{service}" for service in ("safekeeper", "pageserver", "compute_agent")},
        }
        del cluster.variables["firewall_client_networks"]
        cluster.play("site.yml", fails_with="firewall_client_network is unknown: did you mean firewall_client_networks?")
        cluster.variables["firewall_client_networks"] = cluster.variables.pop("firewall_client_network")
        blocking = ["ipproto", "udp", "dport", "51820", "blackhole"]  # as a provider's firewall, which no host can list
        cluster.lab("exec", "two", "--", "ip", "rule", "add", *blocking)
        source, peer = cluster.address("one"), named["two"]
        cluster.play("site.yml", fails_with=f"from {source} to UDP port 51820 of {peer}")
        cluster.play("playbooks/verify.yml", fails_with=f"from {source} to UDP port 51820 of {peer}")
        if cluster.lab("exec", "one", "--", "find", "/etc/systemd/system", "-name", "safekeeper*"):
            raise Failed("site.yml has installed a service although the mesh is blocked")
        cluster.lab("exec", "two", "--", "ip", "rule", "delete", *blocking)
        cluster.play("site.yml")
        rules = cluster.lab("exec", "one", "--", "nft", "list", "table", "inet", "neon")
        if named["two"] not in rules or cluster.address("two") not in rules:
            raise Failed("the firewall lacks the other proxy's address in the inventory, or the one from which it probes")
        if cluster.lab("exec", "three", "--", "find", "/etc", "-maxdepth", "1", "-name", "neon-firewall.nft"):
            raise Failed("firewall_enabled=no has not kept the firewall off")
        check_host(cluster, "one", 1)
        cluster.ask("CREATE EXTENSION rum; CREATE EXTENSION pgaudit")  # the second fails unless it is preloaded
        with cluster.clients() as log:
            log.goes_on()
            cluster.play("playbooks/verify.yml")
        log.judge(cluster)

        for host in _HOSTS:
            cluster.lab("exec", host, "--", "ip", "link", "set", "neon", "mtu", "1420")  # what WireGuard would guess
        cluster.play("playbooks/verify.yml", fails_with="packets of 1420 bytes are lost")
        before = cluster.processes()
        changed = re.findall(r"changed=(\d+)", cluster.play("site.yml"))
        if changed != ["1"] * len(_HOSTS) or cluster.processes() != before:
            raise Failed(f"site.yml should have changed only the MTU of each host, and has made {changed} changes")
