"""The faults. Each is a context that ends with the repair, and takes the cluster, its victim and another host."""

import contextlib
import os
import shutil
import tempfile
import threading
from collections.abc import Callable
from dataclasses import dataclass

from tests.partitions.cluster import FLOATING
from tests.support.failover_support import Machine
from tests.support.loop_disk import hung

STALL_S = 4


@dataclass(frozen=True)
class Fault:
    inject: Callable
    words: str = ""  #: a pattern for the status of a host that the fault spares
    limit_s: float = 15  #: by then the clients commit again
    spares_victim: bool = False  #: clients of the victim's proxy are served, too
    moves_endpoints: int = 1  #: those of so many hosts may move and lose sessions: the victim, then the other host
    holds: bool | None = None  #: whether the victim has the floating address; by default that is left to chance
    breaks_address: bool = False  #: its clients are not served, and the status must say so
    backlog_mb: int = 0  #: the victim has an endpoint, its tenant, and so much of its WAL that is in no layer yet


@contextlib.contextmanager
def drop(cluster, pairs, percent=100):
    cluster.network.drop([(source.address, target.address) for source, target in pairs], percent)
    try:
        yield
    finally:
        cluster.network.heal_drops()


def isolate(cluster, victim, _):
    others = [host for host in cluster.hosts if host is not victim]
    return drop(cluster, [pair for host in others for pair in ((victim, host), (host, victim))])


@contextlib.contextmanager
def delay(_, victim, __):
    victim.delay(25)
    try:
        yield
    finally:
        victim.delay(0)


@contextlib.contextmanager
def lose_bucket(cluster, hosts):
    cluster.cut_from_bucket(hosts)
    try:
        yield
    finally:
        cluster.cut_from_bucket([])


@contextlib.contextmanager
def freeze(_, victim, __):
    victim.each(Machine.freeze)
    try:
        yield
    finally:
        victim.each(Machine.thaw)


@contextlib.contextmanager
def stall(cluster, victim, other):
    with freeze(cluster, victim, other), isolate(cluster, victim, other):
        threading.Event().wait(STALL_S)  # the fault itself
    yield


@contextlib.contextmanager
def lose_power(cluster, victim, other):
    with isolate(cluster, victim, other):
        victim.each(Machine.kill)
        yield
    victim.start()
    victim.wait_until_started()


@contextlib.contextmanager
def crash_computes(_, victim, __):
    victim.services["agent"].kill()
    yield
    victim.start()
    victim.wait_until_started()


@contextlib.contextmanager
def repeating(action, every_s):
    def repeat():
        while not ended.wait(every_s):
            action(ended)

    ended, thread = threading.Event(), threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


def slow_disk(_, victim, __):
    """It completes writes only every 2 s."""

    def stutter(ended):
        with hung(victim.disk):
            ended.wait(2)

    return repeating(stutter, 0.3)


@contextlib.contextmanager
def fill_disk(_, victim, __):
    """The filler also takes the space of an endpoint that has left, which would end the fault."""

    def grow(_):
        if (spare := shutil.disk_usage(victim.disk).free - (8 << 20)) > 0:
            os.posix_fallocate(filler.fileno(), os.fstat(filler.fileno()).st_size, spare)

    with tempfile.TemporaryFile(dir=victim.disk) as filler, repeating(grow, 0.1):
        yield


@contextlib.contextmanager
def drain(cluster, victim, _):
    cluster.control.operate("PUT", f"/compute_host/{victim.name}/config", {"scheduling": "Draining"})
    yield
    cluster.control.operate("PUT", f"/compute_host/{victim.name}/config", {"scheduling": "Active"})


@contextlib.contextmanager
def stop_service(victim, name):
    victim.services[name].process.stop()
    yield
    victim.start()
    victim.wait_until_started()


@contextlib.contextmanager
def hang_service(victim, name):
    victim.services[name].freeze()
    try:
        yield
    finally:
        victim.services[name].thaw()


@contextlib.contextmanager
def lose_address(cluster, *_):
    with contextlib.ExitStack() as undo:
        for host in cluster.hosts:
            undo.enter_context(stop_service(host, "address"))
        yield


@contextlib.contextmanager
def add_second_holder(_, victim, __):
    """By hand, where no service removes or announces it. The first holder yields if its name comes later."""
    with stop_service(victim, "address"):
        victim.ip_address("add", f"{FLOATING.ip}/32", "dev", "eth0")
        yield


@contextlib.contextmanager
def give_address_to_a_stranger(cluster, *_):
    """It announces nothing, as after a typing error on another machine."""
    with cluster.stranger(FLOATING):
        yield


_LINK = {"words": "link between", "spares_victim": True, "moves_endpoints": 2}
_HARMLESS = {"spares_victim": True, "moves_endpoints": 0}

FAULTS = {
    "isolated": Fault(isolate, "is down", holds=False),
    "isolated-holder": Fault(isolate, "is down", holds=True),
    "one-way": Fault(lambda cluster, one, other: drop(cluster, [(one, other)]), **_LINK),
    "link": Fault(lambda cluster, one, other: drop(cluster, [(one, other), (other, one)]), **_LINK),
    "loss": Fault(lambda cluster, one, other: drop(cluster, [(one, other), (other, one)], 5), **_HARMLESS),
    "delay": Fault(delay, **_HARMLESS),
    "stall": Fault(stall, holds=True, **_HARMLESS),
    "frozen": Fault(freeze, "is down"),
    "power": Fault(lose_power, "is down", holds=True),
    "proxy-stops": Fault(lambda _, victim, __: stop_service(victim, "proxy"), moves_endpoints=0, holds=True),
    "proxy-hangs": Fault(lambda _, victim, __: hang_service(victim, "proxy"), moves_endpoints=0, holds=True),
    "address-hangs": Fault(lambda _, victim, __: hang_service(victim, "address"), holds=True, **_HARMLESS),
    "no-holder": Fault(lose_address, "no host has the floating address", breaks_address=True, **_HARMLESS),
    "two-holders": Fault(add_second_holder, f"address {FLOATING.ip} is on", breaks_address=True, holds=False, **_HARMLESS),
    "stranger": Fault(give_address_to_a_stranger, "and on another machine", breaks_address=True, **_HARMLESS),
    "power-backlog": Fault(lose_power, "is down", backlog_mb=240),
    "crash": Fault(crash_computes, "is down", spares_victim=True),
    "hung-disk": Fault(lambda _, victim, __: hung(victim.disk), "has completed no write", limit_s=30),
    "slow-disk": Fault(slow_disk, **_HARMLESS),
    "full-disk": Fault(fill_disk, "full", limit_s=30, spares_victim=True),
    "bucket-of-one": Fault(lambda cluster, victim, _: lose_bucket(cluster, [victim]), **_HARMLESS),
    "bucket": Fault(lambda cluster, *_: lose_bucket(cluster, cluster.hosts), "bucket", **_HARMLESS),
    "drain": Fault(drain, spares_victim=True, backlog_mb=120),
}
