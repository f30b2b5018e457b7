"""The failures of docs/operate/high-availability.md. Each is a context that ends with the repair."""

import contextlib
import os
import shutil
import signal
import subprocess
from collections.abc import Callable
from dataclasses import dataclass

from neon_services.ground.auth import Scope
from neon_services.local import services
from tests.health.world import pids_of
from tests.support.cluster import descendants, titled
from tests.support.freezing import frozen


@dataclass(frozen=True)
class Fault:
    inject: Callable
    cause: str  #: what the reports must name if the client fails for long
    words: str  #: a pattern for the same in the status
    lasts: bool = False  #: the client fails until the repair; else the cluster has to serve it again by itself


@contextlib.contextmanager
def kill(machines):
    for machine in machines:
        machine.kill()
    yield
    for machine in machines:
        machine.start()


@contextlib.contextmanager
def freeze(machines):
    for machine in machines:
        machine.freeze()
    yield
    for machine in machines:
        machine.thaw()


@contextlib.contextmanager
def fill(machines):
    def resize(machine, size):
        return subprocess.run(["mount", "-o", f"remount,size={size}", machine.process.directory], check=False).returncode

    for machine in machines:  # the kernel refuses if a write has come in between
        assert any(resize(machine, max(4096, shutil.disk_usage(machine.process.directory).used)) == 0 for _ in range(100))
    yield
    for machine in machines:
        assert resize(machine, "8g") == 0


@contextlib.contextmanager
def partition(machines, relays):
    for relay in relays:
        relay.isolate(*machines)
    yield
    for relay in relays:
        relay.isolate()


@contextlib.contextmanager
def hide(hosts):
    for host in hosts:
        host.hide()
    yield
    for host in hosts:
        host.link.heal()


def _pid(world, file):
    return int((world.project.host.directory / world.project.endpoint_id / file).read_text().split()[0])


def postmaster(world):
    return _pid(world, "pgdata/postmaster.pid")


def with_children(pid):
    return [pid, *descendants(pid)]


def walproposer(world):
    (pid,) = set(descendants(_pid(world, "pgdata.lock"))) - set(with_children(postmaster(world)))
    return pid


@contextlib.contextmanager
def crash(world, *before):
    """After the other faults, so that the client needs a cold start."""
    pid = postmaster(world)
    with contextlib.ExitStack() as faults:
        for fault in before:
            faults.enter_context(fault)
        os.kill(pid, signal.SIGKILL)
        yield


@contextlib.contextmanager
def together(first, second):
    with first, second:
        yield


@contextlib.contextmanager
def fill_before_a_start(world):
    project = world.project
    project.change(disabled=True)
    project.api("POST", f"{project.path}/endpoints/{project.endpoint_id}/suspend")
    with fill(hosts(world)):
        project.change(disabled=False)
        yield


@contextlib.contextmanager
def commit(world):
    world.project.query("insert into commits values (-1)")
    yield


@contextlib.contextmanager
def restart(machines):
    with kill(machines):
        pass
    yield


@contextlib.contextmanager
def lose_bucket(world):
    """The pageserver has evicted all its layers."""
    tenant, timeline = world.branch_of(world.project.path, world.project.main)
    url = f"{pageserver(world)[0]._status_url.removesuffix('/status')}/tenant/{tenant}/timeline/{timeline}"
    token = world.token(Scope.PAGESERVER_API)
    services.http("PUT", f"{url}/checkpoint?wait_until_uploaded=true", timeout=300, token=token)
    for layer in services.http("GET", f"{url}/layer", token=token)["historic_layers"]:
        if not layer["remote"]:
            services.http("DELETE", f"{url}/layer/{layer['layer_file_name']}", token=token)
    (world.base / "remote").chmod(0)
    yield
    (world.base / "remote").chmod(0o755)


def host(world):
    return [world.project.host]


def hosts(world):
    return list(world.hosts.values())


def pageserver(world):
    return [world.pageservers[world.project.stored().pageserver]]


def pageservers(world):
    return list(world.pageservers.values())


def _members(world, count):
    return world.members(*world.branch_of(world.project.path, world.project.main))[:count]


def keepers(world, count):
    return [world.keepers[i] for i in _members(world, count)]


def relays(world, count):
    return [world.relays[i] for i in _members(world, count)]


_NO_QUORUM = "cannot reach the safekeepers"

FAULTS = {
    "host cut from the pageserver": Fault(lambda w: partition(host(w), [w.page_relay]), "pageserver", "cannot reach the page"),
    "hosts cut from the pageserver": Fault(
        lambda w: partition(hosts(w), [w.page_relay]), "pageserver", "cannot reach the pageserver"
    ),
    "other pageserver killed and hosts cut from the pageserver": Fault(
        lambda w: together(kill([w.pageservers[2]]), partition(hosts(w), [w.page_relay])),
        "pageserver",
        "cannot reach the pageserver",
        lasts=True,
    ),
    "postgres killed": Fault(crash, "start", "start"),
    "postgres frozen": Fault(lambda w: frozen(*with_children(postmaster(w))), "hang", "Postgres hangs"),
    "postmaster frozen": Fault(lambda w: frozen(postmaster(w)), "hang", "Postgres hangs"),
    "walproposer frozen": Fault(lambda w: frozen(walproposer(w)), "hang", "walproposer hangs"),
    "compute frozen": Fault(lambda w: frozen(*with_children(_pid(w, "pgdata.lock"))), "hang", "compute_ctl hangs"),
    "walsender frozen": Fault(
        lambda w: frozen(*titled(pids_of(w.project.host), b"walsender")), "stall", "commits wait.*'stopped'", lasts=True
    ),
    "agents frozen and postgres killed": Fault(
        lambda w: crash(w, frozen(*(one.process.popen.pid for one in hosts(w)))), "compute_host", "host. is down", lasts=True
    ),
    "host killed": Fault(lambda w: kill(host(w)), "failover", "waits for its failover"),
    "host frozen": Fault(lambda w: freeze(host(w)), "failover", "waits for its failover"),
    "host full": Fault(lambda w: fill(host(w)), "disk", "host. is full"),
    "host cut from the control plane": Fault(lambda w: hide(host(w)), "failover", "waits for its failover"),
    "host cut from the safekeepers": Fault(lambda w: partition(host(w), relays(w, 3)), "safekeepers", _NO_QUORUM),
    "host cut from the safekeepers at a start": Fault(
        lambda w: crash(w, partition(host(w), relays(w, 2))), "safekeepers", _NO_QUORUM
    ),
    "hosts killed": Fault(lambda w: kill(hosts(w)), "compute_host", "host. is down", lasts=True),
    "hosts frozen": Fault(lambda w: freeze(hosts(w)), "compute_host", "host. is down", lasts=True),
    "hosts full": Fault(lambda w: fill(hosts(w)), "disk", "host. is full"),  # the compute frees its own files
    "hosts full at a start": Fault(fill_before_a_start, "disk", "host. is full", lasts=True),
    "safekeeper killed": Fault(lambda w: kill(keepers(w, 1)), "safekeepers", r"safekeeper \d is down"),
    "safekeeper frozen": Fault(lambda w: freeze(keepers(w, 1)), "safekeepers", r"safekeeper \d is down"),
    "safekeeper full": Fault(lambda w: fill(keepers(w, 1)), "disk", "refuses WAL"),
    "safekeeper cut off": Fault(lambda w: partition(hosts(w) + pageservers(w), relays(w, 1)), "safekeepers", _NO_QUORUM),
    "two safekeepers killed": Fault(lambda w: kill(keepers(w, 2)), "safekeepers", r"safekeeper \d is down", lasts=True),
    "two safekeepers frozen": Fault(lambda w: freeze(keepers(w, 2)), "safekeepers", r"safekeeper \d is down", lasts=True),
    "two safekeepers full": Fault(lambda w: fill(keepers(w, 2)), "disk", "refuses WAL", lasts=True),
    "two safekeepers cut off": Fault(lambda w: partition(hosts(w), relays(w, 2)), "safekeepers", _NO_QUORUM, lasts=True),
    "pageserver killed": Fault(lambda w: kill(pageserver(w)), "pageserver", r"pageserver \d is down"),
    "pageserver frozen": Fault(lambda w: freeze(pageserver(w)), "pageserver", r"pageserver \d is down"),
    "pageserver full": Fault(lambda w: fill(pageserver(w)), "disk", "is full"),
    "pageservers killed": Fault(lambda w: kill(pageservers(w)), "pageserver", r"pageserver \d is down", lasts=True),
    "pageservers frozen": Fault(lambda w: freeze(pageservers(w)), "pageserver", r"pageserver \d is down", lasts=True),
    "pageservers cut from the safekeepers": Fault(
        lambda w: crash(w, partition(pageservers(w), relays(w, 3)), commit(w)), "pageserver", "wait for WAL", lasts=True
    ),
    "proxy killed": Fault(lambda w: kill(w.proxies), "proxy", "no proxy", lasts=True),
    "proxy frozen": Fault(lambda w: freeze(w.proxies), "proxy", "no proxy", lasts=True),
    "control plane killed": Fault(lambda w: kill(w.planes), "control_plane", "the control plane at"),
    "control plane frozen and postgres killed": Fault(
        lambda w: crash(w, freeze(w.planes)), "control_plane", "the control plane at", lasts=True
    ),
    "broker frozen": Fault(lambda w: freeze(w.brokers), "pageserver", "check the brokers"),
    "broker killed and pageservers restarted": Fault(
        lambda w: crash(w, kill(w.brokers), restart(pageservers(w)), commit(w)), "pageserver", "check the brokers", lasts=True
    ),
    "bucket lost": Fault(lose_bucket, "bucket", "evicted layers|cannot read the bucket", lasts=True),
}
