"""A project with ``keep_sessions``, and what can happen to its compute."""

import contextlib
import os
import signal
from pathlib import Path

from neon_services.local.processes import descendants, kill
from tests.harness.waiting import is_running, wait_until
from tests.support.control_plane_support import Project
from tests.support.failover_support import Served, metric
from tests.support.wire import Wire


class Keeping(Served):
    """In a ``Redundant`` system."""

    def __init__(self, whole, name, **wish):
        Project.__init__(self, whole, name)
        self.whole, self.endpoint_id, self.address = whole, self.endpoint()["id"], self.uri()
        self.change(**{"suspend_timeout_seconds": -1, "keep_sessions": True} | wish)
        role = self.api("POST", f"{self.path}/branches/{self.main}/roles", {"role": {"name": "root", "superuser": True}})
        self.root = self.login("root", role["role"]["password"])
        self.parameters = {}

    def login(self, role, password):
        return f"{self.address}&user={role}&password={password}"

    def connect(self, uri=None):
        return Wire(uri or self.root, **self.parameters)

    def sql(self, statement):
        with Wire(self.root) as session:
            return session.value(statement)

    def suspend(self):
        self.api("POST", f"{self.path}/endpoints/{self.endpoint_id}/suspend")

    def restart(self):
        self.api("POST", f"{self.path}/endpoints/{self.endpoint_id}/restart")

    def resize(self):
        """Its shared buffers, which takes a restart."""
        size = "160MB" if self.sql("show shared_buffers") != "160MB" else "128MB"
        self.change(settings={"pg_settings": {"shared_buffers": size}})
        wait_until(lambda: self.sql("show shared_buffers") == size, "the new size")

    def switch_over(self):
        moved = self.whole.control.operate("POST", f"/endpoint/{self.endpoint_id}/switchover", {})
        assert moved["from"] != moved["to"] == self.host.name

    def drain_host(self):
        host = self.host
        self.whole.control.operate("PUT", f"/compute_host/{host.name}/config", {"scheduling": "Draining"})
        wait_until(lambda: self.host is not host, "the drain", 60)
        self.whole.control.operate("PUT", f"/compute_host/{host.name}/config", {"scheduling": "Active"})

    def replace_proxy(self):
        proxy = self.whole.control.proxy
        self.whole.earlier_proxies.append(proxy.popen)
        proxy.popen = None
        proxy.start()
        wait_until(lambda: proxy.log.read_text().count("a newer process") == len(self.whole.earlier_proxies), "the new proxy")

    def crash(self, victims="all"):
        """Of a backend, the postmaster or all processes. Returns when the proxy has noticed."""
        resumed = self.metric("resumed_sessions", "crash")
        with Wire(self.direct_uri()) as session:
            backend = int(session.value("select pg_backend_pid()"))
            postmaster = int(Path(f"/proc/{backend}/stat").read_text().rpartition(")")[2].split()[1])
            assert postmaster in descendants(self.host.process.popen.pid)
            processes = [*descendants(postmaster), postmaster]
            if victims == "all":  # or it may see the first one end, and have the others warn their clients
                os.kill(postmaster, signal.SIGSTOP)
            kill({"backend": [backend], "postmaster": [postmaster], "all": processes}[victims])
        wait_until(lambda: not any(map(is_running, processes)), "the end of Postgres")
        self._wait_until_detached(resumed)

    def lose_host(self):
        self.sql("select 1")
        self.wait_until_watched()
        resumed = self.metric("resumed_sessions", "crash")
        (host := self.host).freeze()
        try:
            self._wait_until_detached(resumed)
        finally:
            host.kill()
            host.start()

    def _wait_until_detached(self, resumed):
        """After a failover the endpoint runs again, and its idle sessions resume by themselves."""

        def has_noticed():
            noticed = self.metric("resumed_sessions", "crash") - resumed + self.metric("detached_sessions")
            return noticed >= self.metric("kept_sessions")

        wait_until(has_noticed, "the proxy to notice", 60)

    def metric(self, name, reason=None):
        argv = self.whole.control.proxy.argv
        labels = f'_total{{reason="{reason}"}}' if reason else " "
        return metric(f"http://{argv[argv.index('--http') + 1]}/metrics", f"proxy_{name}{labels}")

    @contextlib.contextmanager
    def ending(self, reason, text, uri=None):
        """A session that must end for this reason in the block, or at its next statement."""
        before = self.metric("ended_sessions", reason)
        with self.connect(uri) as session:
            yield session
            said = session.ask("select 1")
            assert said == [("E", "08006" if reason == "in_flight" else "57P01"), ("", b"")], said
            assert text in session.error
        wait_until(lambda: self.metric("ended_sessions", reason) > before, f"the count of {reason}")
