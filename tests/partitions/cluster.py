"""Three hosts that each run every service with its default settings, and a bucket on the bridge between them.

This process moves into the bridge's namespace permanently, so none of its traffic can leave the machine.
"""

import asyncio
import contextlib
import json
import os
import shutil
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import patch

from lab.cable import set_delay
from lab.naming import Address, free_subnet
from lab.network import LabNetwork, enter
from neon_services.admin import cluster as admin
from neon_services.admin.client import Client
from neon_services.admin.reports import status
from neon_services.control_plane.state.log import ControlLog
from neon_services.ground.net import parse_endpoint
from neon_services.ground.remote_storage import open_remote_storage, parse_remote_storage_option
from neon_services.local import services
from neon_services.local.control_plane import ControlPlane
from neon_services.local.processes import REPOSITORY, Process, execute, give_to_services, installed_majors, make_directory
from neon_services.local.tokens import Tokens
from tests.harness.s3_store import ENVIRONMENT, Store
from tests.support.failover_support import Machine
from tests.support.loop_disk import loop_disk

NAMES = ("one", "two", "three")
_SUBNET = free_subnet([])
BUCKET, FLOATING = Address(_SUBNET, 2), Address(_SUBNET, 250)
_BROKER, _CONTROL, _AGENT, _PROXY_HTTP = 50051, 1234, 3079, 7001


def run(*argv):
    subprocess.run(list(map(str, argv)), check=True)


class _RootProcess(Process):
    def start(self, *arguments):
        with patch("neon_services.local.processes.AS_USER", {}):
            super().start(*arguments)


class Host:
    def __init__(self, cluster, number):
        self.cluster, self.number, self.name = cluster, number, NAMES[number - 1]
        self.address = Address(_SUBNET, 10 + number)
        self.ip, self.disk = self.address.ip, cluster.base / self.name
        self.services = {}

    def __str__(self):
        return self.name

    def make(self, undo):
        """The disk is a file system of its own, which can be frozen and filled. Logs are kept beside it."""
        cluster = self.cluster
        cluster.network.plug_in(self.name, self.address)
        undo.callback(cluster.network.unplug, self.name, self.address)
        undo.callback(self.delay, 0)
        give_to_services(undo.enter_context(loop_disk(self.disk, "6G")))
        # a child has the namespace of the thread that starts it
        self._inside = undo.enter_context(ThreadPoolExecutor(1, "", enter, (cluster.network.host_namespace(self.name),)))
        with patch.object(services, "HOST", self.ip), patch.object(services, "bucket_option", cluster.bucket_option):
            self._describe_services()
        for machine in self.services.values():
            machine.process.log = cluster.logs / f"{self.name}-{machine.process.name}.log"
            machine.process.environment |= ENVIRONMENT
        undo.callback(self.each, Machine.kill)

    def _describe_services(self):
        tokens, ips = self.cluster.tokens, [f"{_SUBNET}.{10 + number}" for number in (1, 2, 3)]
        for shared in ("tls", "control_plane"):  # the certificate and the password key
            if self.number > 1:
                run("cp", "-a", self.cluster.hosts[0].disk / shared, self.disk)
        self.control = control = ControlPlane(self.disk, tokens, _CONTROL, _AGENT, 5432, _PROXY_HTTP)
        control.agent.argv += ["--id", self.name]
        control.proxy.argv += [f"--auth-endpoint=http://{ip}:{_CONTROL}/proxy/api/v1" for ip in ips if ip != self.ip]
        run_directory = self.cluster.base / f"{self.name}-run"  # not on the disk, as /run is not
        make_directory(run_directory)
        control.proxy.argv += ["--proxy", "0.0.0.0:5432", "--run-directory", str(run_directory), "--drain-timeout", "5s"]
        control.proxy.argv += ["--floating-address", FLOATING.ip, "--floating-name", self.name]
        control.proxy.argv += [f"--floating-peer=http://{ip}:{_PROXY_HTTP}" for ip in ips if ip != self.ip]
        keeper = [sys.executable, "-I", "-S", str(REPOSITORY / "roles/proxy/files/floating_address.py"), FLOATING.ip, "eth0"]
        keeper += [str(run_directory), f"{self.ip}:{_PROXY_HTTP}"]
        brokers = ",".join(f"http://{ip}:{_BROKER}" for ip in ips)
        options = (*services.safekeeper_tokens(tokens), "--broker-endpoint", brokers)
        services.write_pageserver_config(self.disk, 6400, 9898, _BROKER, _CONTROL, tokens)
        config = self.disk / "pageserver/pageserver.toml"
        upcalls = ",".join(f"http://{ip}:{_CONTROL}/upcall/v1/" for ip in ips)
        text = config.read_text().replace(f"http://{self.ip}:{_BROKER}", brokers)
        config.write_text(text.replace(f"http://{self.ip}:{_CONTROL}/upcall/v1/", upcalls))
        (self.disk / "pageserver/identity.toml").write_text(f"id = {self.number}\n")
        processes = {
            "broker": (services.storage_broker(self.disk, _BROKER, "--auth-public-key-path", str(tokens.keys)), "50051/status"),
            "safekeeper": (services.safekeeper(self.disk, self.number, 5454, 7676, _BROKER, *options), "7676/v1/status"),
            "control plane": (control.process, f"{_CONTROL}/status"),
            "agent": (control.agent, f"{_AGENT}/v1/status"),
            "proxy": (control.proxy, f"{_PROXY_HTTP}/status"),
            "address": (_RootProcess("floating_address", keeper, run_directory), f"{_PROXY_HTTP}/status"),
            "pageserver": (services.pageserver(self.disk), "9898/v1/status"),
        }
        self.services = {name: Machine(process, f"http://{self.ip}:{path}") for name, (process, path) in processes.items()}

    def start(self):
        for machine in self.services.values():
            if not machine.process.running:
                self._inside.submit(machine.process.start).result()

    def wait_until_started(self):
        for machine in self.services.values():
            services.wait_ready(machine.process, machine._status_url, 180)

    def each(self, action):
        for machine in self.services.values():
            action(machine)

    def delay(self, milliseconds):
        set_delay(self.cluster.network, self.address, self.disk.with_suffix(".cable"), milliseconds)

    def ip_address(self, *arguments):
        argv = ["ip", "-n", self.cluster.network.host_namespace(self.name), "address", *arguments]
        return subprocess.run(argv, check=True, capture_output=True, text=True).stdout

    def holds_address(self):
        return bool(self.ip_address("show", "to", FLOATING.ip))

    def alarms(self):
        """The problems for which its control plane makes ClientsFail fire."""
        found = self.control.operate("GET", "/health")
        return [one["message"] for one in found["of_nodes"] + found["others"] if one["blocks_clients"]]

    def is_ready(self):
        """As a load balancer sees its proxy."""
        try:
            services.http("GET", f"http://{self.ip}:{_PROXY_HTTP}/ready", timeout=5)
        except OSError:
            return False
        return True

    def problems(self):
        """What ``neon-admin status`` prints there."""
        url = parse_endpoint(self.control.url, what="the control plane")
        return status(admin.Cluster(Client(self.cluster.tokens.signing_key, {}), url)).problems


class Cluster:
    def __init__(self, logs):
        self.base, self.logs = Path(f"/tmp/neon-partitions-{os.getpid()}"), logs
        self.network = LabNetwork(f"partitions{os.getpid()}", _SUBNET)
        self.hosts = [Host(self, number) for number in (1, 2, 3)]

    def bucket_option(self, _base=None, name="remote"):
        endpoint = json.dumps(f"http://{BUCKET.ip}:{self._store.server_port}")
        return f"{{ bucket_name = 'b', bucket_region = 'r', prefix_in_bucket = '{name}', endpoint = {endpoint} }}"

    @contextlib.contextmanager
    def running(self):
        with contextlib.ExitStack() as undo:
            make_directory(self.base)
            undo.callback(shutil.rmtree, self.base)
            self.tokens = Tokens(self.base)
            self.network.ensure()
            undo.callback(self.network.destroy)
            enter(self.network.namespace)
            run("ip", "address", "add", f"{BUCKET.ip}/24", "dev", "br0")
            Path("/proc/sys/net/ipv4/neigh/br0/base_reachable_time_ms").write_text("86400000")  # it never asks again
            self._store = undo.enter_context(Store(host=BUCKET.ip))
            threading.Thread(target=self._store.serve_forever, daemon=True).start()
            undo.enter_context(patch.dict(os.environ, ENVIRONMENT))
            for host in self.hosts:
                host.make(undo)
            self._start()
            yield self

    @contextlib.contextmanager
    def stranger(self, address):
        """A machine without services."""
        self.network.plug_in("stranger", address)
        try:
            yield
        finally:
            self.network.unplug("stranger", address)

    def _start(self):
        for step in (Host.start, Host.wait_until_started):
            for host in self.hosts:
                step(host)
        self.control = control = self.hosts[0].control
        for host in self.hosts:
            control.operate("POST", f"/safekeeper/{host.number}", {"host": host.ip, "port": 5454, "http_port": 7676})
            agent = {"url": f"http://{host.ip}:{_AGENT}", "pg_versions": installed_majors()}
            control.operate("POST", f"/compute_host/{host.name}", agent)
        with patch.object(services, "bucket_option", self.bucket_option):
            control.key = control._add_key("", execute)

    def state(self):
        async def read():
            storage = open_remote_storage(parse_remote_storage_option(self.bucket_option()))
            try:
                return await ControlLog(storage, writer="tests").read()
            finally:
                await storage.close()

        return asyncio.run(read())

    def cut_from_bucket(self, hosts):
        """The bridge's own address is not reached by forwarding, so ``LabNetwork.drop`` does not apply."""
        rules = "".join(f"ip saddr {host.ip} ip daddr {BUCKET.ip} drop; " for host in hosts)
        table = f"table ip bucket {{ chain input {{ type filter hook input priority 0; {rules} }}; }}"
        subprocess.run(["nft", "-f", "-"], input=f"table ip bucket\ndelete table ip bucket\n{table}\n", text=True, check=True)
