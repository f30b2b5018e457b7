"""``neon-local`` and its projects, reached through the API. It imports no browser, which the other release's image lacks."""

import re
import signal
import tempfile
from contextlib import contextmanager
from pathlib import Path

import psycopg

from neon_services.local.control_plane import for_drivers
from neon_services.local.processes import end_leftovers, installed_majors, make_directory
from neon_services.local.services import http
from neon_services.local.state import read_state
from tests.support.cluster import free_port
from tests.support.local_support import Local, execute


class Site:
    """A running ``neon-local``, as its output describes it."""

    def __init__(self, local):
        self.local = local
        self.link = re.search(r"http://\S+#login=\S+", local.text)[0]
        self.url, _, self.key = self.link.partition("/#login=")

    def api(self, method, path, body=None):
        return http(method, f"{self.url}/api/v2{path}", body, timeout=300, token=self.key)


class Project:
    def __init__(self, site, name, **wish):
        made = site.api("POST", "/projects", {"project": {"name": name, **wish}})
        self.site, self.id, self.main = site, made["project"]["id"], made["branch"]["id"]
        self.path, self.endpoint = f"/projects/{self.id}", f"/endpoints/{made['endpoints'][0]['id']}"

    def api(self, method, path="", body=None):
        return self.site.api(method, self.path + path, body)

    def branches(self):
        return {branch["name"]: branch for branch in self.api("GET", "/branches")["branches"]}

    def add_branch(self, name, **wish):
        body = {"branch": {"name": name, **wish}, "endpoints": [{"type": "read_write"}]}
        return self.api("POST", "/branches", body)["branch"]["id"]

    def uri(self, branch=""):
        query = f"database_name=neondb&role_name=neondb_owner&branch_id={branch}"
        return for_drivers(self.api("GET", f"/connection_uri?{query}")["uri"])

    def connect(self):
        return psycopg.connect(self.uri(), autocommit=True)

    def sql(self, text, branch=""):
        return execute(self.uri(branch), text)


@contextmanager
def running_site():
    with tempfile.TemporaryDirectory(prefix="neon-local-") as directory:
        Path(directory).chmod(0o755)
        local = Local(Path(directory).resolve() / "data")
        # Another neon-local that starts at the same time would choose the same default ports.
        make_directory(local.data)
        state = read_state(local.data / "state.json", installed_majors())
        state.ports = {name: free_port() for name in state.ports}
        state.save(local.data / "state.json")
        try:
            local.start(180)
            yield Site(local)
        finally:
            local.signal(signal.SIGKILL)
            local.popen.wait()
            end_leftovers(local.data)
