"""Projects that are upgraded through the API."""

import json
import subprocess

from neon_services.local.services import POSTGRES
from tests.oracles.suites.servers import Server
from tests.support.api_support import ApiProject
from tests.support.control_plane_support import ended_operation


class UpgradeFailed(Exception):
    pass


class Upgradable(ApiProject):
    def __init__(self, whole, pg_version=15, **wish):
        super().__init__(whole, pg_version=pg_version, **wish)

    def upgrade(self, pg_version, branch=None, **wish):
        """The ID of the upgraded branch. A failure looks the same whether or not it comes before the answer."""
        try:
            answer = self.api("POST", f"{self.of(branch)}/upgrade", {"pg_version": pg_version, **wish})
        except OSError as error:
            raise UpgradeFailed(str(error)) from None
        operation = ended_operation(self.api, answer["operations"][0], 300)
        if operation["status"] != "finished":
            raise UpgradeFailed(operation["error"])
        return operation["branch_id"]

    def major(self, branch=None, uri=None):
        return int(self.query("show server_version_num", branch, uri)[0][0]) // 10000

    def at_pageserver(self, method, rest="", branch=None, body=None):
        tenant, timeline = self.whole.branch_of(self.path, branch or self.main)
        return self.whole.ask_pageserver(method, f"/v1/tenant/{tenant}/timeline/{timeline}{rest}", body)


def run_client(major, program, *arguments, **options):
    done = subprocess.run([POSTGRES / f"{major}/bin/{program}", *arguments], capture_output=True, text=True, **options)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    return done.stdout


def server_of(project, major, branch=None):
    endpoint_id = project.work("start", branch)["endpoint"]["id"]
    directory = project.whole.control.agent.directory / endpoint_id
    return Server(major, directory, json.loads(directory.with_suffix(".json").read_text())["compute_agent"]["first_port"])


def succeed(server, *command):
    done = server.run(*command)
    assert done.returncode == 0, done.stdout[-3000:]
    return done.stdout
