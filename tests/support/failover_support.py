"""The whole system on loopback with two compute hosts and two pageservers, and the ways in which those fail."""

import asyncio
import contextlib
import os
import signal
import urllib.request
from pathlib import Path

from neon_services.compute_agent.log_files import START
from neon_services.control_plane.state.log import ControlLog
from neon_services.ground.auth import Scope
from neon_services.ground.remote_storage import LocalFsStorage
from neon_services.local import services
from neon_services.local.processes import give_to_services, installed_majors, kill, make_directory
from tests.harness.ports import first_agent_port
from tests.support.cluster import descendants, free_port, wait_until
from tests.support.control_plane_support import Project, Whole, running_whole
from tests.support.link_proxy import LinkProxy, Way


class Machine:
    """A service with all its children."""

    def __init__(self, process, status_url):
        self.process, self._status_url, self._frozen = process, status_url, []

    def start(self):
        self.process.start()
        services.wait_ready(self.process, self._status_url)

    def _pids(self):
        return [] if self.process.popen is None else [self.process.popen.pid, *descendants(self.process.popen.pid)]

    def _signal(self, pids, number):
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    def freeze(self):
        """As after a power loss, its connections stay open and nothing answers."""
        while new := [pid for pid in self._pids() if pid not in self._frozen]:
            self._signal(new, signal.SIGSTOP)
            self._frozen += new

    def thaw(self):
        self._signal(self._frozen, signal.SIGCONT)
        self._frozen = []

    def kill(self):
        self.freeze()
        children, self._frozen = self._frozen[1:], []
        self._signal(children, signal.SIGKILL)
        self.process.kill()
        kill(children)


class ComputeHost(Machine):
    """Its endpoints have an address of their own, and the control plane reaches it only through ``link``."""

    def __init__(self, whole, number, options):
        self.name, self.address, port = f"host{number}", f"127.0.0.{number + 1}", free_port()
        make_directory(whole.base / self.name)
        own = ("--id", self.name, "--advertise-host", self.address, "--http-auth-public-key-path", str(whole.tokens.keys))
        process = services.compute_agent(whole.base / self.name, port, first_agent_port(), *own, *options)
        super().__init__(process, f"http://127.0.0.1:{port}/v1/status")
        self.directory = whole.base / self.name / "compute_agent"
        self.link = LinkProxy(port)

    def hide(self):
        """A false alarm: it serves clients and reaches the storage, but not the control plane."""
        self.link.stall(Way.BOTH)


class Redundant(Whole):
    """The usual compute host is not registered; ``hosts`` are, each in its own zone."""

    def __init__(self, base: Path, agent_options=(), offline_s=None):
        super().__init__(base)
        self.control.proxy.argv += ["--run-directory", str(base / "proxy-run")]
        self.earlier_proxies = []
        if offline_s is not None:
            self.control.process.argv += ["--max-offline-interval", str(offline_s)]
        self.hosts = {host.name: host for host in (ComputeHost(self, number, agent_options) for number in (1, 2))}
        self.pageservers = {1: Machine(self.pageserver, f"{self.pageserver_api}/v1/status")}

    def start(self):
        super().start()
        self.control.operate("DELETE", "/compute_host/compute1")
        self.control.agent.kill()
        majors = sorted(installed_majors())
        for host in self.hosts.values():
            host.start()
            body = {"url": f"http://127.0.0.1:{host.link.port}", "pg_versions": majors, "zone": host.name}
            self.control.operate("POST", f"/compute_host/{host.name}", body)

    def add_pageserver(self):
        """Number 2, on another address."""
        base, ports = self.base / "second", (free_port(), free_port())
        make_directory(base)
        (base / "remote").symlink_to(self.base / "remote")
        services.write_pageserver_config(base, *ports, self.broker_port, self.control.port, self.tokens)
        (base / "pageserver/identity.toml").write_text("id = 2\n")
        for path in (base / "pageserver/pageserver.toml", base / "pageserver/metadata.json"):
            text = path.read_text().replace('"127.0.0.1"', '"127.0.0.4"')
            path.write_text(text.replace("_addr = '127.0.0.1:", "_addr = '127.0.0.4:"))
        for path in (base / "pageserver").iterdir():
            give_to_services(path)
        self.pageservers[2] = Machine(services.pageserver(base), f"http://127.0.0.4:{ports[1]}/v1/status")
        self.pageservers[2].start()

    def close(self):
        for machine in (*self.hosts.values(), *list(self.pageservers.values())[1:]):
            machine.kill()
        for host in self.hosts.values():
            host.link.close()
        for proxy in self.earlier_proxies:
            proxy.kill()
            proxy.wait()
        super().close()

    def logs(self):
        machines = [*self.hosts.values(), *list(self.pageservers.values())[1:]]
        endpoints = [path for host in self.hosts.values() for path in host.directory.glob("*.log")]
        tails = [f"--- {path}\n" + "\n".join(path.read_text(errors="replace").splitlines()[-30:]) for path in endpoints]
        return "\n".join([super().logs(), *(f"--- {m.process.name}\n{m.process.tail(25)}" for m in machines), *tails])

    def wait_for_probes(self, rounds):
        url, name = f"{self.control.url}/metrics", "control_plane_probe_rounds_total"
        begun = metric(url, name)
        wait_until(lambda: metric(url, name) >= begun + rounds, "some rounds of probes", 60)

    def state(self):
        return asyncio.run(ControlLog(LocalFsStorage(self.base / "remote"), writer="tests").read())


class Served(Project):
    """A project whose endpoint never suspends."""

    def __init__(self, whole: Redundant, name, *, standby):
        super().__init__(whole, name)
        self.whole, self.endpoint_id, self.address = whole, self.endpoint()["id"], self.uri()
        self.change(suspend_timeout_seconds=-1, standby=standby)
        self.query("select 1")

    def change(self, **wish):
        return self.api("PATCH", f"{self.path}/endpoints/{self.endpoint_id}", {"endpoint": wish})["endpoint"]

    def stored(self):
        return self.whole.state().projects[self.path.rpartition("/")[2]]

    @property
    def host(self) -> ComputeHost:
        return self.whole.hosts[self.stored().endpoints[self.endpoint_id].compute_host]

    def direct_uri(self):
        """Past the proxy, in which TLS ends, to the compute of this moment."""
        url = f"{self.whole.control.url}/proxy/api/v1/wake_compute?endpointish={self.endpoint_id}"
        host, port = services.http("GET", url, token=self.whole.token(Scope.PROXY))["address"].split(":")
        return f"{self.address}&hostaddr={host}&port={port}&sslmode=disable&channel_binding=disable"

    def wait_until_watched(self):
        """Until the control plane knows that the endpoint runs, and its standby, if it wants one."""
        if self.stored().endpoints[self.endpoint_id].standby:
            wait_until(lambda: self.endpoint()["standby_state"] == "active", "the standby", 60)
        self.whole.wait_for_probes(3)

    def log(self):
        return (self.host.directory / f"{self.endpoint_id}.log").read_text(errors="replace").rpartition(START)[2]


def metric(url, name):
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=10) as answer:
        return sum(float(line.split()[-1]) for line in answer.read().decode().splitlines() if line.startswith(name))


def running_redundant(name, **options):
    return running_whole(name, kind=Redundant, **options)
