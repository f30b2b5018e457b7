"""docs/start/three-servers.md for production, where the third server is a Debian 13 in QEMU as a provider leaves it.

That server has the standard packages, cloud-init, unattended upgrades, swap, IPv6, and a data disk that mounts late. On all
three, the operator logs in as a user with sudo, and the umask is 077, as it is on the control node. A login there has an HTTP
proxy that leads nowhere.
"""

import json
import re
import shlex
import tempfile

from lab.naming import IPV6_PREFIX
from tests.harness.manual import documented
from tests.harness.waiting import wait_until
from tests.stories import three_servers
from tests.stories.cluster import Cluster, Failed, say
from tests.stories.failover import problems
from tests.stories.layouts import MORE_PACKAGES, SERVERS
from tests.stories.three_servers import Operator

NAME = "untailored"
*_CONTAINERS, _SERVER = SERVERS
_DATA, _DATA_MOUNT = "/var/lib/neon", "var-lib-neon.mount"
#: Debian's archive need not have two versions of one kernel, so the update is to another flavour.
_NEW_KERNEL = "linux-image-cloud-amd64"
_HARDEN = """
useradd --create-home --shell /bin/bash admin
cp -r /root/.ssh /home/admin && chown -R admin: /home/admin/.ssh
printf 'admin ALL=(ALL) NOPASSWD:ALL\\nDefaults umask=0077, env_keep+=http_proxy\\n' > /etc/sudoers.d/admin
echo 'UMASK 077' >> /etc/login.defs
echo http_proxy=http://127.0.0.1:9 >> /etc/environment
"""
#: The emulator empties its caches at each switch of processes. Without this, the safekeeper falls behind its probes.
_LONG_TIME_SLICES = "cd /sys/kernel/debug/sched; echo 40000000 > base_slice_ns; echo NO_WAKEUP_PREEMPTION > features"
_LATE_VOLUME = """[Unit]
Description=A network volume that takes a minute to attach
Wants=network-online.target
After=network-online.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=sleep 60
"""
_USER_DATA = {
    "manage_etc_hosts": True,
    "timezone": "Europe/Berlin",
    "swap": {"filename": "/swap.img", "size": 1 << 30},
    "fs_setup": [{"device": "/dev/vdb", "filesystem": "ext4", "partition": "none"}],
    "mounts": [["/dev/vdb", _DATA, "ext4", "defaults,nofail,x-systemd.requires=late-volume.service", "0", "2"]],
    "write_files": [{"path": "/etc/systemd/system/late-volume.service", "content": _LATE_VOLUME}],
    "runcmd": [["sh", "-ec", _HARDEN]],
}


def run() -> None:
    with Cluster(NAME, {"object_store": {"store": {}}}) as cluster, tempfile.TemporaryDirectory() as sockets:
        make_servers(cluster)
        operator = Operator(cluster, "operator", sockets)
        write_inventory(cluster, operator)
        check_servers(cluster)
        cluster.groups["servers"] = {name: {} for name in SERVERS}  # for their journals
        three_servers.deploy(cluster, operator)
        three_servers.expect_production(cluster)
        connect_by_ipv6(cluster, operator)
        three_servers.resolve(cluster, operator.connection.read_text(), operator, [cluster.floating_address()])
        with cluster.serving():
            update_kernel(cluster, operator)
        check_boot(cluster)
        on(cluster, _SERVER, _LONG_TIME_SLICES)
        wait_until(lambda: not problems(cluster, _CONTAINERS[0]), "a healthy status", 600, interval=5)
        operator.run(documented("ansible-playbook neon_services.cluster.verify -i inventory"))
        connect_by_ipv6(cluster, operator)


def on(cluster: Cluster, host: str, script: str) -> str:
    return cluster.lab("exec", host, "--", "sh", "-ec", script).strip()


def make_servers(cluster: Cluster) -> None:
    cluster.make_hosts("store", *_CONTAINERS, also=MORE_PACKAGES)
    for host in _CONTAINERS:
        on(cluster, host, _HARDEN)
    user_data = cluster.home / "user-data"
    user_data.write_text(f"#cloud-config\n{json.dumps(_USER_DATA)}")
    image = cluster.image_options(f"{MORE_PACKAGES},{_NEW_KERNEL}")
    cluster.lab("up", "--virtual", f"--user-data={user_data}", _SERVER, *image)
    three_servers.start_store(cluster)


def check_servers(cluster: Cluster) -> None:
    """Wait for cloud-init, and see that the servers are as the story says."""
    on(cluster, _SERVER, "systemctl is-system-running --wait; cloud-init status --wait")
    on(cluster, _SERVER, f"mountpoint {_DATA}; grep swap.img /proc/swaps; systemctl is-active unattended-upgrades")
    for host in SERVERS:
        if (umask := on(cluster, host, "runuser -u admin -- sudo sh -c umask")) != "0077":
            raise Failed(f"sudo on {host} has the umask {umask}")


def write_inventory(cluster: Cluster, operator: Operator) -> None:
    """The operator's cache is empty, so the release is built under the strict umask."""
    (operator.home / ".cache/neon/artifacts").unlink()
    # The timeout is that of ssh and sudo. The log shows how far a run has come.
    profile = f"umask 077\nexport ANSIBLE_TIMEOUT=120 ANSIBLE_LOG_PATH={shlex.quote(str(cluster.home / 'tasks.log'))}\n"
    (operator.home / ".profile").write_text(profile)
    networks = f"{cluster.address('store').rpartition('.')[0]}.0/24, {IPV6_PREFIX}/64"
    answers = three_servers.production_answers(cluster) | {"ssh user": "admin", "clients connect": networks}
    three_servers.write_inventory(cluster, operator, answers)
    if (operator.directory / ".git").stat().st_mode & 0o077:
        raise Failed("the operator's umask is not strict")


def connect_by_ipv6(cluster: Cluster, operator: Operator) -> None:
    address = IPV6_PREFIX + cluster.address(_SERVER).rpartition(".")[2]
    three_servers.resolve(cluster, operator.connection.read_text(), operator, [address])
    if cluster.ask("SELECT 6 * 7") != [[42]]:
        raise Failed(f"the proxy at {address} has not answered")


def update_kernel(cluster: Cluster, operator: Operator) -> None:
    """Only the server with a new kernel reboots, and only once."""

    def reboot_where_required() -> list[str]:
        starts = "systemctl show --property=UserspaceTimestamp"
        before = {host: on(cluster, host, starts) for host in SERVERS}
        command = documented("ansible-playbook neon_services.cluster.reboot -i inventory -e")
        operator.run(command)
        return [host for host in SERVERS if on(cluster, host, starts) != before[host]]

    old = on(cluster, _SERVER, "uname -r")
    on(cluster, _SERVER, f"DEBIAN_FRONTEND=noninteractive apt-get -qy --no-install-recommends install {_NEW_KERNEL}")
    on(cluster, _SERVER, "rm /run/reboot-required")  # only unattended-upgrades makes it, and some servers lack that package
    on(cluster, _SERVER, "systemctl stop control_plane")  # another server's must drain this one
    if (rebooted := reboot_where_required()) != [_SERVER]:
        raise Failed(f"after the update of {_SERVER}, these servers have rebooted: {rebooted}")
    if (new := on(cluster, _SERVER, "uname -r")) == old:
        raise Failed(f"{_SERVER} still runs the kernel {old}")
    say(f"{_SERVER} went from the kernel {old} to {new}")
    if rebooted := reboot_where_required():
        raise Failed(f"without an update, these servers have rebooted: {rebooted}")


def check_boot(cluster: Cluster) -> None:
    """The services with data have waited for their disk, which came after the mesh, and systemd has dropped no job."""

    def moment(unit: str, name: str) -> int:
        return int(on(cluster, _SERVER, f"systemctl show --value --property={name}TimestampMonotonic {unit}"))

    on(cluster, _SERVER, "systemctl is-system-running --wait")  # fails if any unit has
    mesh, mounted = moment("neon-mesh", "ActiveEnter"), moment(_DATA_MOUNT, "ActiveEnter")
    for service in ("safekeeper@3", "pageserver@3"):
        if not 0 < mesh < mounted <= (started := moment(service, "InactiveExit")):
            raise Failed(f"the mesh was ready at {mesh} µs, the disk at {mounted}, and {service} was started at {started}")
    if cycles := re.findall(".*ordering cycle.*", on(cluster, _SERVER, "journalctl --boot --output=cat _PID=1")):
        raise Failed(f"the units cannot be ordered: {cycles}")
    say(on(cluster, _SERVER, "systemd-analyze").splitlines()[0])
