"""Which answers to ARP the keeper of the floating address takes for another machine's claim, on a real kernel."""

import ctypes
import os
import runpy
import subprocess
from contextlib import contextmanager

import pytest

from tests.harness.manual import REPOSITORY
from tests.harness.waiting import wait_until

ADDRESS, OTHER_MAC = "192.0.2.10", "02:00:00:00:00:02"
Arp = runpy.run_path(str(REPOSITORY / "roles/proxy/files/floating_address.py"))["Arp"]


def ip(*commands):
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


def enter(namespace):
    """Debian 12's Python has no os.setns."""
    assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0


@contextmanager
def inside(namespace):
    with open("/proc/thread-self/ns/net") as before, open(f"/run/netns/{namespace}") as entered:
        enter(entered)
        try:
            yield
        finally:
            enter(before)


@pytest.fixture
def network():
    """The namespaces of a switch, of our host with the interfaces eth0 and eth1, and of another host with eth0."""
    switch, ours, other = names = [f"arp-{os.getpid()}-{name}" for name in ("switch", "ours", "other")]
    ip(*(f"netns add {name}" for name in names))
    try:
        with inside(switch):
            ip("link add br0 up type bridge")
            for port, host, name in (("p0", ours, "eth0"), ("p1", ours, "eth1"), ("p2", other, "eth0")):
                ip(f"link add {port} up master br0 type veth peer name {name} netns {host}")
        with inside(ours):
            ip("link set eth0 up", "link set eth1 up", "address add 192.0.2.1/24 dev eth0")
        with inside(other):
            ip(f"link set eth0 up address {OTHER_MAC}", "address add 192.0.2.2/24 dev eth0")
        with inside(switch):
            states = ["bridge", "link"]
            wait_until(lambda: subprocess.check_output(states).count(b"forwarding") == 3, "the switch to forward")
        yield names
    finally:
        ip(*(f"netns delete {name}" for name in names))


def claimant(arp):
    arp.probe()
    return arp.listen(0.3)


def test_another_interface_of_this_host_is_no_claimant(network):
    _, ours, other = network
    with inside(ours):
        ip(f"address add {ADDRESS}/32 dev eth0")
        arp = Arp(ADDRESS, "eth0")
        assert claimant(arp) == ""
        with inside(other):
            ip(f"address add {ADDRESS}/32 dev eth0")
        wait_until(lambda: claimant(arp) == OTHER_MAC, "the other machine's answer")


def test_a_switch_that_answers_for_the_former_holder_does_not_keep_the_address_from_moving(network):
    switch, ours, other = network
    with inside(other):
        holder = Arp(ADDRESS, "eth0")
    with inside(ours):
        arp = Arp(ADDRESS, "eth0")
        holder.announce()
        wait_until(lambda: arp.listen(0.1) == OTHER_MAC, "the announcement")
        with inside(switch):
            ip(f"neighbour replace {ADDRESS} lladdr {OTHER_MAC} dev br0", "link set p2 type bridge_slave neigh_suppress on")
        fresh = Arp(ADDRESS, "eth0")
        wait_until(lambda: claimant(fresh) == OTHER_MAC, "the switch's answer")
        wait_until(lambda: claimant(arp) == "", "the former holder's silence to count", 10)
        assert claimant(fresh) == OTHER_MAC, "a machine that never announced the address may have it by mistake"
