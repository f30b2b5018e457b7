"""A redundant cluster on loopback whose disks can fill and whose links can stall, with a Prometheus and a client."""

import asyncio
import contextlib
import contextvars
import itertools
import json
import os
import socket
import struct
import subprocess
import threading
import time
from pathlib import Path
from types import SimpleNamespace

from neon_services.admin.client import Client, RequestFailed
from neon_services.admin.cluster import Cluster
from neon_services.admin.reports import status
from neon_services.ground.net import parse_endpoint
from neon_services.local import services
from neon_services.local.processes import give_to_services, make_directory
from tests.support.cluster import descendants, free_port, wait_until
from tests.support.failover_support import Machine, Redundant, Served
from tests.support.link_proxy import LinkProxy

_ALERTS = Path(__file__).resolve().parents[2] / "roles/monitoring/files/alerts.yml"
_CLIENT_PORT = contextvars.ContextVar("the port of the relay's client")
_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST = 4, 20, 1
_PAGES, _STRIDE = 4096, 67


def slowness():
    """How much longer things take than on a machine with a free core."""
    return min(max(1, os.getloadavg()[0] / len(os.sched_getaffinity(0))), 4)


def pids_of(machine):
    return [machine.process.popen.pid, *descendants(machine.process.popen.pid)] if machine.process.running else []


def _socket_inode(port, peer_port):
    """By sock_diag(7); 0 if it is closed. Reading /proc/net/tcp for each link probe would stall the relay for all clients."""
    address = socket.inet_aton("127.0.0.1")
    ends = struct.pack("!HH16s16sIii", port, peer_port, address, address, 0, -1, -1)
    request = struct.pack("BBxxi", socket.AF_INET, socket.IPPROTO_TCP, -1) + ends
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(struct.pack("IHHII", 16 + len(request), _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST, 0, 0) + request)
        kind, inode = struct.unpack_from("4xH78xI", kernel.recv(4096))
    return inode if kind == _SOCK_DIAG_BY_FAMILY else 0


def _has_socket(machine, inode):
    for pid in pids_of(machine):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            for descriptor in Path(f"/proc/{pid}/fd").iterdir():
                with contextlib.suppress(FileNotFoundError):
                    if str(descriptor.readlink()) == f"socket:[{inode}]":
                        return True
    return False


class Relay(LinkProxy):
    """Delivers nothing to or from the processes of some machines."""

    _isolated = ((), {})  # and by a client's port, whether that is one of theirs

    def isolate(self, *machines):
        self._isolated = machines, {}

    def _blocks(self, port):
        machines, known = self._isolated
        if machines and port not in known:
            inode = _socket_inode(port, self.port)
            known[port] = inode and any(_has_socket(machine, inode) for machine in machines)
        return known.get(port)

    async def _serve(self, from_client, to_client):
        _CLIENT_PORT.set(to_client.get_extra_info("peername")[1])
        self._isolated[1].pop(_CLIENT_PORT.get(), None)  # an earlier client may have had this port
        await super()._serve(from_client, to_client)

    async def _carry(self, source, target, way):
        async def read(count):
            data = await source.read(count)
            while self._blocks(_CLIENT_PORT.get()):  # noqa: ASYNC110 - another thread ends the partition
                await asyncio.sleep(0.2)
            return data

        await super()._carry(SimpleNamespace(read=read), target, way)


class World(Redundant):
    """Computes reach safekeepers and pageservers through ``relays``, and so do pageservers the safekeepers."""

    def __init__(self, base):
        super().__init__(base, agent_options=("--no-warm-wake",), offline_s=7)
        control = self.control
        self.keepers = {one.id: Machine(one.process, f"{one.url}/v1/status") for one in self.safekeepers}
        self.relays = {one.id: Relay(one.pg_port) for one in self.safekeepers}
        for one in self.safekeepers:
            one.process.argv += ["--advertise-pg", f"127.0.0.1:{self.relays[one.id].port}"]
        self.page_relay = Relay(self.ps_pg_port)
        self.planes = [Machine(control.process, f"{control.url}/status")]
        self.proxies = [Machine(control.proxy, control._urls[control.proxy])]
        self.brokers = [Machine(self.broker, f"http://127.0.0.1:{self.broker_port}/status")]
        self._disks, self._prometheus, self._prometheus_port = [], None, free_port()

    def write_pageserver_config(self):
        super().write_pageserver_config()
        path = self.pageserver.directory / "metadata.json"
        path.write_text(json.dumps(json.loads(path.read_text()) | {"port": self.page_relay.port}))

    def start(self):
        make_directory(self.base / "second")
        ours = (*self.keepers.values(), *self.hosts.values(), self.pageservers[1])
        for directory in (*(machine.process.directory for machine in ours), self.base / "second/pageserver"):
            directory.mkdir(exist_ok=True)
            subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8g,mode=755", "tmpfs", directory], check=True)
            self._disks.append(directory)
            give_to_services(directory)
        super().start()
        for one in self.safekeepers:
            body = {"host": "127.0.0.1", "port": self.relays[one.id].port, "http_port": one.http_port}
            self.control.operate("POST", f"/safekeeper/{one.id}", body | {"availability_zone_id": f"az{one.id}"})
        self._start_prometheus()
        self.project = Served(self, "health", standby=False)
        self.project.query(
            "create table commits (number int); create table pages (pad text) with (fillfactor = 10, autovacuum_enabled = off);"
            f"insert into pages select repeat('x', 700) from generate_series(1, {_PAGES})"
        )
        self.add_pageserver()

    def _start_prometheus(self):
        """With the shipped rules, and the interval of the shipped configuration."""
        job = {"job_name": "control_plane", "static_configs": [{"targets": [f"127.0.0.1:{self.control.port}"]}]}
        config = self.base / "prometheus.yml"
        config.write_text(json.dumps({"rule_files": [str(_ALERTS)], "scrape_configs": [job | {"scrape_interval": "5s"}]}))
        argv = ["prometheus", f"--config.file={config}", f"--storage.tsdb.path={self.base / 'prometheus'}", "--log.level=error"]
        self._prometheus = subprocess.Popen([*argv, f"--web.listen-address=127.0.0.1:{self._prometheus_port}"])

    def close(self):
        if self._prometheus is not None:
            self._prometheus.kill()
            self._prometheus.wait()
        super().close()
        for relay in (*self.relays.values(), self.page_relay):
            relay.close()
        for directory in self._disks:
            subprocess.run(["umount", "-l", directory], check=True)

    def move_tenant(self, node_id):
        self.control.operate("PUT", f"/tenant/{self.project.stored().tenant}/migrate", {"node_id": node_id})
        wait_until(lambda: not self.project.stored().former_pageservers, "the move of the tenant", 300)

    # -- the three reports

    def alerts(self):
        """The causes of ClientsFail."""
        found = services.http("GET", f"http://127.0.0.1:{self._prometheus_port}/api/v1/alerts")["data"]["alerts"]
        firing = (alert["labels"] for alert in found if alert["state"] == "firing")
        return {labels["cause"] for labels in firing if labels["alertname"] == "ClientsFail"}

    def api(self):
        """The causes of the problems that block clients."""
        try:
            found = services.http("GET", f"{self.control.url}/api/v2/cluster", timeout=20 * slowness(), token=self.control.key)
        except OSError:
            return {"control_plane"}
        return {problem["cause"] for problem in found["problems"] if problem["blocks_clients"]}

    def status(self):
        """The problems that ``neon-admin status`` prints."""
        admin = Cluster(Client(self.tokens.signing_key, {}), parse_endpoint(self.control.url, what="the control plane"))
        try:
            return "\n".join(status(admin).problems)
        except RequestFailed as error:
            return str(error)


class Application(threading.Thread):
    """Connects through the proxy, commits, and reads a page that it has not read before; again and again."""

    def __init__(self, world):
        super().__init__()
        self._argv = [world.binary("psql"), "-XAtq", "-v", "ON_ERROR_STOP=1", world.project.address]
        self._ending = threading.Event()
        self.served_at = time.monotonic()  #: when the last attempt that succeeded began
        self.acknowledged, self.error, self.longest_s = 0, "", 0.0

    def run(self):
        for number in itertools.count():
            began, read = time.monotonic(), f"select count(*) from pages where ctid = '({number * _STRIDE % _PAGES},1)'"
            argv = [*self._argv, "-c", f"insert into commits values ({number})", "-c", read]
            try:
                done = subprocess.run(argv, capture_output=True, text=True, timeout=10 * slowness(), check=False)
                self.error = "" if done.stdout == "1\n" else done.stderr or done.stdout
            except subprocess.TimeoutExpired:
                self.error = "no answer"
            if not self.error:
                self.longest_s = max(self.longest_s, time.monotonic() - self.served_at)
                self.served_at, self.acknowledged = began, self.acknowledged + 1
            if self._ending.wait(1):
                return

    def stop(self):
        self._ending.set()
        self.join()
