"""Our side: every service on each of three servers, with the production endpoint that ``init.yml`` writes."""

import json
import subprocess
from collections import Counter
from contextlib import contextmanager
from dataclasses import replace
from datetime import datetime

from psycopg.conninfo import conninfo_to_dict

from module_utils.neon_sizes import fitting_size
from neon_services.pageserver.location_config import TENANT_CONF
from tests.benchmarks.versus.clients import Login
from tests.benchmarks.versus.site import SERVER, Site
from tests.harness import profile
from tests.stories.cluster import Failed
from tests.stories.endpoint import primary
from tests.stories.layouts import EVERY_SERVICE, SERVERS

_API = "api.db.test"
_MERGED_LAYERS = TENANT_CONF["compaction_threshold"][1]


class Ours(Site):
    def __init__(self, checkpoint_s: int) -> None:
        super().__init__("ours", EVERY_SERVICE, "")
        self._root_password = ""
        low, high = fitting_size([{"cores": SERVER.cpus, "memory_bytes": SERVER.memory_bytes}])
        size = {"min_compute_units": low, "compute_units": high, "pg_settings": {"checkpoint_timeout": checkpoint_s}}
        self.variables |= {
            "neon_projects": [{"name": "first", "branches": [{"name": "main", "endpoint": profile.ENDPOINT | size}]}],
            "pageserver_settings": {"tenant_config": {"checkpoint_timeout": f"{max(1, checkpoint_s // _MERGED_LAYERS)}s"}},
            "projects_hostaddr": "{{ hostvars[groups.proxies[0]].ansible_host }}",
        }

    def deploy(self) -> None:
        self.play_once("site.yml")
        self._addresses = {server: self.address(server) for server in SERVERS}
        self._key = self.shell(SERVERS[0], "cat /etc/neon/ansible-api.key").strip()

    def primary(self) -> str:
        return primary(self)

    def login(self) -> Login:
        """Return the way through a proxy on another server than the primary's."""
        self._door = self._addresses[next(server for server in SERVERS if server != self.primary())]
        known = conninfo_to_dict(self.connection.read_text().strip())
        return Login(self._door, known["user"], known["password"], known["dbname"], f"endpoint={known['host'].split('.')[0]}")

    def _api(self, method: str, path: str, body: object = None):
        command = ["curl", "-ksS", "--noproxy", "*", "--fail-with-body", "--resolve", f"{_API}:443:{self._door}", "-X", method]
        command += ["--oauth2-bearer", self._key, *(() if body is None else ("--json", json.dumps(body)))]
        done = subprocess.run([*command, f"https://{_API}/api/v2{path}"], stdout=subprocess.PIPE, text=True, check=False)
        if done.returncode:
            raise Failed(f"{method} {path} has failed: {done.stdout}")
        return json.loads(done.stdout)

    def settle(self) -> None:
        login = self.login()
        if not self._root_password:
            made = self._api(
                "POST", f"{self._project}/branches/{self._main}/roles", {"role": {"name": "root", "superuser": True}}
            )
            self._root_password = made["role"]["password"]
        replace(login, user="root", password=self._root_password).sql("CHECKPOINT")

    def upkeep(self, login: Login) -> Counter[str]:
        journals = (self.shell(server, "journalctl -qo cat") for server in SERVERS)
        return super().upkeep(login) + Counter(compactions=sum(text.count("compaction merged") for text in journals))

    def back_up(self) -> None:
        """The bucket has the history already."""

    @property
    def _project(self) -> str:
        return f"/projects/{self._api('GET', '/projects')['projects'][0]['id']}"

    @property
    def _main(self) -> str:
        return next(one["id"] for one in self._api("GET", f"{self._project}/branches")["branches"] if one["default"])

    def new_replica(self, login: Login) -> Login:
        made = self._api("POST", f"{self._project}/endpoints", {"endpoint": {"branch_id": self._main, "type": "read_only"}})
        return replace(login, options=f"endpoint={made['endpoint']['id']}")

    def developers_copy(self, login: Login) -> Login:
        made = self._api("POST", f"{self._project}/branches", {"endpoints": [{"type": "read_write"}]})
        role = self._api("GET", f"{self._project}/branches/{made['branch']['id']}/roles/{login.user}/reveal_password")
        return replace(login, options=f"endpoint={made['endpoints'][0]['id']}", password=role["password"])

    def restore(self, login: Login, moment: datetime) -> Login:
        wish = {"source_branch_id": self._main, "source_timestamp": moment.isoformat(), "preserve_under_name": "before"}
        self._api("POST", f"{self._project}/branches/{self._main}/restore", wish)
        return login

    @contextmanager
    def room_for_a_copy(self):
        yield
        for endpoint in self._api("GET", f"{self._project}/endpoints")["endpoints"]:
            if endpoint["type"] == "read_only" or endpoint["branch_id"] != self._main:
                self._api("DELETE", f"{self._project}/endpoints/{endpoint['id']}")
