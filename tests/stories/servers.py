"""Servers as a company has them: Debian 13, ssh on another port, sudo with a password, and a certificate that was bought.

On these, while clients work: a run for one tag, a host that is permanently lost and replaced, more and then fewer pageserver
processes, and a reboot of every host.
"""

import copy
import json

from tests.harness.credentials import Authority
from tests.harness.manual import documented
from tests.stories.cluster import Cluster, Failed
from tests.stories.layouts import TWO_PROXIES
from tests.stories.secrets import certificate

NAME = "servers"
_PASSWORD = "what-sudo-asks-for"
_HARDEN = f"""
useradd --create-home --groups sudo admin
echo admin:{_PASSWORD} | chpasswd
mv /root/.ssh /home/admin && chown -R admin /home/admin/.ssh
echo 'Port 2222' > /etc/ssh/sshd_config.d/port.conf
systemctl restart ssh
"""


def run() -> None:
    with Cluster(NAME, copy.deepcopy(TWO_PROXIES)) as cluster:
        Authority(cluster.home, days=90).install(cluster.home, "*.db.test")
        chain, key = cluster.home / "server.crt", cluster.home / "server.key"
        cluster.variables |= {
            "ansible_user": "admin",
            "ansible_port": 2222,
            "firewall_other_ports": "closed",
            "endpoint_certificate_file": str(chain),
            "endpoint_certificate_key_file": str(key),
        }
        cluster.groups["pageservers"]["two"]["pageserver_processes"] = 2
        cluster.variables["neon_projects"] += [{"name": "blog"}, {"name": "wiki"}]
        make_hosts(cluster, "one", "two", "three")
        cluster.play("site.yml", fails_with="allow ansible_user to become root with sudo")
        cluster.variables["ansible_become_password"] = _PASSWORD
        said = cluster.play("site.yml", "-vvv", "--diff")
        if _PASSWORD in said or key.read_text().splitlines()[2] in said:
            raise Failed("Ansible has shown the password for sudo or the key of the certificate")
        if certificate(cluster) != chain.read_text():
            raise Failed("clients get another certificate")
        with cluster.clients() as log:
            log.goes_on()
            change_only_safekeepers(cluster)
            cluster.groups["pageservers"]["three"]["pageserver_processes"] = 3
            replace_lost_host(cluster)
            remove_processes(cluster)
            log.goes_on()
            cluster.operate(documented("ansible-playbook playbooks/reboot.yml -i inventory/mine"))
            cluster.play_once("playbooks/verify.yml")
            log.goes_on()
        log.judge(cluster)
        check_stop_order(cluster)


def check_stop_order(cluster: Cluster) -> None:
    """The last uploads need the object store, and no service may listen without the firewall."""
    journal = cluster.lab("exec", "one", "--", "journalctl", "--merge", "--output=cat", "_PID=1")
    for first, second in ("safekeeper@1", "object_store"), ("control_plane", "object_store"), ("object_store", "neon-firewall"):
        if not 0 <= journal.rfind(f"Stopped {first}.service") < journal.rfind(f"Stopping {second}.service"):
            raise Failed(f"at the reboot, systemd did not wait for {first} before it stopped {second}")


def make_hosts(cluster: Cluster, *names: str) -> None:
    cluster.make_hosts(*names)
    for name in names:
        cluster.lab("exec", name, "--", "sh", "-ec", _HARDEN)


def change_only_safekeepers(cluster: Cluster) -> None:
    before = cluster.processes()
    cluster.variables |= {"safekeeper_availability_zone": "zone-1", "pageserver_settings": {"gc_horizon": 65 << 20}}
    cluster.play_once("site.yml", "--tags", "safekeeper")
    restarted = {unit for unit, process in cluster.processes().items() if before[unit] != process}
    if restarted != {unit for unit in before if "safekeeper@" in unit}:
        raise Failed(f"--tags safekeeper has restarted {sorted(restarted)}")


def replace_lost_host(cluster: Cluster) -> None:
    """Host two is a safekeeper, a pageserver, a proxy and a compute host."""
    cluster.lab("off", "two")
    make_hosts(cluster, "four")
    cluster.groups["safekeepers"]["four"] = {"safekeeper_node_id": 4}
    cluster.groups["pageservers"]["four"] = {"pageserver_node_id": 3}
    cluster.groups["computes"]["four"] = {}
    cluster.groups["proxies"]["four"] = {}
    cluster.play("site.yml", fails_with="unreachable or failed hosts: two. The rest of the cluster matches the inventory")
    cluster.play("playbooks/remove_host.yml", "-e", "remove_host=two")
    for hosts in cluster.groups.values():
        hosts.pop("two", None)
    cluster.lab("destroy", "two")


def remove_processes(cluster: Cluster) -> None:
    """Of the three on host three, two stay."""
    expect_pageservers(cluster, {"three": [2, 1002, 2002], "four": [3]})
    wanted, surplus = cluster.groups["pageservers"]["three"], "pageserver@2002.service"
    wanted["pageserver_processes"] = 4
    cluster.play("site.yml", "--tags", "pageserver", fails_with="three: pageserver_processes has grown to 4")
    wanted["pageserver_processes"] = 2
    cluster.lab("exec", "three", "--", "systemctl", "stop", surplus)
    cluster.play("site.yml", fails_with="three: pageserver_processes is 2, but it also has the pageservers 2002")
    wanted["pageserver_processes"] = 3
    cluster.play("playbooks/verify.yml", fails_with=f"Not running: {surplus}")
    cluster.lab("exec", "three", "--", "systemctl", "start", surplus)
    wanted["pageserver_processes"] = 2
    cluster.operate(documented("ansible-playbook neon_services.cluster.remove_processes"))
    cluster.play("site.yml")
    expect_pageservers(cluster, {"three": [2, 1002], "four": [3]})
    if (
        caches := cluster.lab("exec", "three", "--", "sh", "-c", "cd /var/lib/neon/pageserver-2; echo node-*")
    ) != "node-1002\n":
        raise Failed(f"the first pageserver's directory has {caches}")


def expect_pageservers(cluster: Cluster, ids: dict[str, list[int]]) -> None:
    running = {unit for unit in cluster.processes() if "pageserver@" in unit}
    nodes = json.loads(cluster.lab("exec", "one", "--", "neon-admin", "nodes", "--json"))["rows"]
    registered = sorted(int(node["id"]) for node in nodes if node["kind"] == "pageserver")
    if running != {f"{host} pageserver@{i}.service" for host in ids for i in ids[host]}:
        raise Failed(f"these pageservers run: {sorted(running)}")
    if registered != sorted(i for there in ids.values() for i in there):
        raise Failed(f"these pageservers are registered: {registered}")
