"""A cluster of the lab, on which an operator works with the playbooks, and the clients that work on it meanwhile."""

import json
import os
import random
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta
from itertools import pairwise
from pathlib import Path
from types import TracebackType
from typing import IO, Any, Self

from neon_services.ground import cores
from tests.harness import profile, seeds
from tests.oracles.suites.other_release import RELEASES
from tests.stories.client import PLAYING, SESSIONS

REPOSITORY = Path(__file__).resolve().parents[2]
LAB = ["/usr/bin/python3", str(REPOSITORY / "lab")]
OUTAGE_S = 120  #: no failover takes this long, even on a slow machine
_CLIENT = [sys.executable, str(Path(__file__).with_name("client.py"))]
_UNITS = ("storage_broker", "object_store", "control_plane", "proxy", "compute_agent", "safekeeper@*", "pageserver@*")
#: How many tasks a playbook shows at least, for those whose runs are killed.
_TASKS = {
    "site.yml": 120,
    "playbooks/recover.yml": 120,
    "playbooks/remove_host.yml": 16,
    "playbooks/reboot.yml": 8,
    "playbooks/update_postgres.yml": 70,
    "playbooks/uninstall.yml": 3,
}
_FLOATING_OCTET = 250
#: Gives every service of a host a variable, also after a reboot.
_SET_VARIABLE = """
    mkdir -p /etc/systemd/system.conf.d
    printf '[Manager]\\nDefaultEnvironment=%s\\n' "$0" > /etc/systemd/system.conf.d/profile.conf
    systemctl set-environment "$0"
"""
Groups = dict[str, dict[str, dict[str, Any]]]


class Failed(Exception):
    """The story did not go as it must."""


def say(text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {text}", flush=True)


class Cluster:
    """Its inventory is what the operator edits: ``groups`` has host variables by group and host, ``variables`` are for all.

    Before a run of a playbook comes to its end, so many (``kills``, or KILLS in the environment) are killed at random moments,
    with the settings in ``killed_with``. NEON_SEED, or SEED, chooses other moments.
    """

    def __init__(self, name: str, groups: Groups, kills: int = 0, killed_with: dict[str, Any] | None = None) -> None:
        self.kills = int(os.environ.get("KILLS") or kills)
        self._killed_with = ["-e", json.dumps(killed_with)] if killed_with else []
        seed = int(os.environ.get("SEED") or seeds.current())
        self.chance = random.Random(seed)
        if self.kills:
            say(f"NEON_SEED={seed}")
        self.home = REPOSITORY / "build/stories" / name
        self.clone = REPOSITORY  # whose playbooks the operator runs
        self.groups = groups
        self._without = profile.left_out_of(f"story:{name}")
        self.suite = "bookworm" if profile.DEBIAN_13 in self._without else profile.RELEASE
        self.variables: dict[str, Any] = {
            "remote_storage_access_key": "NEONTESTACCESS",
            "remote_storage_secret_key": "not-a-secret-but-a-test-value",
            "neon_zone": "db.test",
            "firewall_client_networks": ["0.0.0.0/0", "::/0"],
            "mesh_network": profile.MESH_NETWORK,
            "control_plane_password_key": "0" * 64,
            "projects_hostaddr": "{{ hostvars[groups.proxies[0]].ansible_host }}",
            "projects_uri_file": str(self.home / "connection"),
            "endpoint_certificate_dir": str(self.home / "certificate"),
            "neon_services_cache": str(REPOSITORY / ".cache/artifacts"),
            "object_store_cache": str(REPOSITORY / ".cache/artifacts"),
            "neon_projects": [{"name": "shop", "branches": [{"name": "dev"}]}],
        }
        if profile.KEPT_SESSIONS not in self._without:
            endpoint = {name: value for name, value in profile.ENDPOINT.items() if name not in self._without}
            self.variables["neon_projects"][0]["branches"].insert(0, {"name": "main", "endpoint": endpoint})
        if profile.FLOATING_ADDRESS not in self._without:
            self.use_floating_address(_FLOATING_OCTET)
        self.environment = os.environ | {"LAB_NAME": f"stories-{name}"}

    def __enter__(self) -> Self:
        shutil.rmtree(self.home, ignore_errors=True)
        self.home.mkdir(parents=True)
        self.lab("destroy")
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self.save_journals()  # also after a pass, or a long pause within the limit could not be traced
        if kind is None or not os.environ.get("KEEP"):
            self.lab("destroy")

    def save_journals(self) -> None:
        """For a host that is off or hangs, the file gets the lab's error, which must not hide the story's own."""
        for host in self.hosts:
            with (self.home / f"{host}.journal").open("w") as journal:
                argv = ["timeout", "--verbose", "60", *LAB, "exec", host, "--", "journalctl", "--output=short-precise"]
                subprocess.run(argv, env=self.environment, stdout=journal, stderr=subprocess.STDOUT, check=False)
        say(f"the hosts' journals are in {self.home}")

    @property
    def hosts(self) -> list[str]:
        return list(dict.fromkeys(host for members in self.groups.values() for host in members))

    @property
    def connection(self) -> Path:
        """How clients connect to the first project, as the last run of site.yml left it."""
        return self.home / "connection"

    def lab(self, *arguments: str, patience_s: float | None = None, stdin: IO[bytes] | None = None) -> str:
        argv = [*LAB, *arguments]
        return subprocess.run(
            argv, env=self.environment, text=True, check=True, stdin=stdin, stdout=subprocess.PIPE, timeout=patience_s
        ).stdout

    def address(self, host: str) -> str:
        return json.loads(self.lab("inventory"))["_meta"]["hostvars"][host]["ansible_host"]

    def use_floating_address(self, last_octet: int) -> None:
        """Ansible works the address out, because the lab has no subnet before its first host."""
        address = "{{ ansible_host.rpartition('.')[0] }}." + str(last_octet)
        self.variables |= dict.fromkeys(("proxy_floating_address", "projects_hostaddr"), address)

    def floating_address(self) -> str:
        """Return the floating address that a cluster has by default."""
        return f"{self.address(self.hosts[0]).rpartition('.')[0]}.{_FLOATING_OCTET}"

    def make_hosts(self, *names: str, also: str = "", virtual: bool = False) -> None:
        self.lab("up", "--virtual" if virtual else "--suppress-sync", *names, *self.image_options(also))
        if profile.MANY_CORES not in self._without:
            for name in names:
                self.lab("exec", name, "--", "sh", "-ec", _SET_VARIABLE, f"{cores.VARIABLE}={profile.CORES}")

    def image_options(self, also: str = "") -> list[str]:
        """The hosts' apt offers what every cluster needs, and ``also`` these packages."""
        packages = [f"postgresql-{RELEASES[self.suite][0]}", "wireguard-tools", "wireguard-go", *also.split(",")]
        if self.suite != "bookworm":
            packages.append("pgbouncer")
        return ["--suite", self.suite, "--mirror", ",".join(dict.fromkeys(filter(None, packages)))]

    def play(self, playbook: str, *options: str, fails_with: str = "") -> str:
        """Run a playbook, or see it refuse with that text; what it said."""
        for _ in range(0 if fails_with else self.kills):
            task, late_s = self.chance.randint(1, _TASKS[playbook]), self.chance.uniform(0, 5)
            self.play_once(playbook, *options, *self._killed_with, kill_at="TASK [", line=task, late_s=late_s)
        return self.play_once(playbook, *options, fails_with=fails_with)

    def operate(self, command: str, fails_with: str = "") -> str:
        """``play`` for a command of the manual, with this cluster's inventory in the place of the one that it names."""
        program, *words = shlex.split(command)
        at = words.index("-i")
        playbook, *options = words[:at] + words[at + 2 :]
        if program != "ansible-playbook":
            raise Failed(f"{command} runs no playbook")
        from_clone = re.sub(r"^neon_services\.cluster\.(\w+)$", r"playbooks/\1.yml", playbook).replace("playbooks/site", "site")
        return self.play(from_clone, *options, fails_with=fails_with)

    def play_once(
        self, playbook: str, *options: str, kill_at: str = "", line: int = 1, late_s: float = 0, fails_with: str = ""
    ) -> str:
        """The same for a single run. It is killed ``late_s`` after a line with ``kill_at``, the first or that ``line``."""
        inventory, log = self.home / "groups.json", self.home / "ansible.log"
        hosts = {group: {"hosts": members} for group, members in self.groups.items()}
        inventory.write_text(json.dumps({"all": {"vars": self.variables, "children": hosts}}))
        argv = ["ansible-playbook", playbook, f"--inventory={REPOSITORY}/molecule/shared/hosts", f"--inventory={inventory}"]
        began, said, left = time.monotonic(), [], line
        (self.home / PLAYING).touch()
        with (
            subprocess.Popen(
                [*argv, *options],
                cwd=self.clone,
                env=self.environment,
                text=True,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            ) as running,
            log.open("a", buffering=1) as copy,
        ):
            assert running.stdout is not None
            for text in running.stdout:
                said.append(text)
                copy.write(text)
                left -= bool(kill_at) and kill_at in text
                if not left:
                    time.sleep(late_s)
                    os.killpg(running.pid, signal.SIGKILL)
                    break
        (self.home / PLAYING).unlink()
        text, took = "".join(said), time.monotonic() - began
        if kill_at and left:
            raise Failed(f"{playbook} did not come to {kill_at!r}: see {log}\n{text[-3000:]}")
        if (not kill_at and (running.returncode == 0) == bool(fails_with)) or fails_with not in " ".join(text.split()):
            raise Failed(f"{playbook} ended with {running.returncode}: see {log}\n{text[-3000:]}")
        how = f"was killed at {kill_at} #{line}" if kill_at else "refused, as it must" if fails_with else "took"
        say(f"{playbook} {' '.join(options)} {how}: {took:.0f} s")
        return text

    def processes(self) -> dict[str, str]:
        """The main process of each service, by host and unit."""
        found = {}
        for host in json.loads(self.lab("list", "--json")):
            shown = self.lab("exec", host["name"], "--", "systemctl", "show", "--property=Id,MainPID", *_UNITS)
            for block in shown.strip().split("\n\n") if shown.strip() else ():
                unit = dict(line.split("=", 1) for line in block.splitlines())
                if unit["MainPID"] != "0":
                    found[f"{host['name']} {unit['Id']}"] = unit["MainPID"]
        return found

    def ask(self, statement: str, connection: Path | None = None, patience_s: float | None = None) -> list[list[Any]]:
        """What a client gets. Raises SubprocessError when that fails, or takes too long."""
        client = [*_CLIENT, "read", str(connection or self.connection), statement]
        return json.loads(self.lab("run", "--", *client, patience_s=patience_s))

    @contextmanager
    def clients(self, pause_s: float = 0.1, outage_s: float = OUTAGE_S) -> Iterator["Log"]:
        """Clients commit until the block ends, and the story fails if one of them waits for longer than ``outage_s``.

        They pause between commits: the hosts share this machine with the operator.
        """
        path = self.home / "commits.log"
        path.touch()
        argv = [*LAB, "run", "--", *_CLIENT, "write", str(self.connection), str(path), str(pause_s)]
        log = Log(path)
        with subprocess.Popen(argv, env=self.environment) as running:
            try:
                yield log
                log.judge_pauses(outage_s)
            finally:
                running.kill()

    @contextmanager
    def serving(self) -> Iterator[None]:
        """A light load for a block that needs no log: clients commit before, in and after it, and no commit may be missing."""
        with self.clients(pause_s=1) as log:
            log.goes_on(SESSIONS)
            yield
            log.goes_on(SESSIONS)
        log.judge(self)


class Log:
    """What the clients were told."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._began = time.monotonic()  # the file may have the lines of earlier clients
        self._outages: list[tuple[float, float]] = []

    def read(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self._path.read_text().splitlines(keepends=True) if line.endswith("\n")]

    def acknowledged(self) -> set[int]:
        return {line["commit"] for line in self.read() if "commit" in line}

    def goes_on(self, commits: int = 100, patience_s: float = OUTAGE_S) -> None:
        """Wait for so many more commits."""
        before, deadline = len(self.acknowledged()), time.monotonic() + patience_s
        while (more := len(self.acknowledged()) - before) < commits:
            if time.monotonic() > deadline:
                raise Failed(f"clients made {more} commits in {patience_s:.0f} s: see {self._path}")
            time.sleep(0.2)

    def errors(self) -> list[str]:
        return [line["error"] for line in self.read() if "error" in line]

    def judge(self, cluster: Cluster) -> None:
        """Nothing that was acknowledged may be missing."""
        acknowledged = self.acknowledged()
        missing = acknowledged - {number for (number,) in cluster.ask("SELECT number FROM commits")}
        errors = self.errors()
        say(
            f"{len(acknowledged)} commits were acknowledged and {len(missing)} are missing; "
            f"clients saw {len(errors)} errors: {sorted({error[:120] for error in errors})}"
        )
        if missing:
            raise Failed(f"missing: {sorted(missing)[:20]}")

    @contextmanager
    def outage(self) -> Iterator[None]:
        """The block breaks more than the cluster promises to survive, so its time counts in no pause."""
        began = time.monotonic()
        yield
        self._outages.append((began, time.monotonic()))

    def longest_pause_s(self, first_line: int = 0) -> float:
        """The longest that a session has waited for a commit, connecting and trying again included, or is still waiting."""
        return self._longest_pause(first_line)[0]

    def _longest_pause(self, first_line: int = 0) -> tuple[float, float]:
        """Return its length and its start."""
        lines = self.read()
        began = max(self._began, lines[first_line]["at"]) if 0 < first_line < len(lines) else self._began
        times = {session: [began] for session in range(SESSIONS)}
        for line in lines:
            if "commit" in line and "lsn" not in line and line["at"] >= began:
                times[line["session"]].append(line["at"])
        now = time.monotonic()
        return max(
            (end - start - sum(max(0, min(end, last) - max(start, first)) for first, last in self._outages), start)
            for commits in times.values()
            for start, end in pairwise([*commits, now])
        )

    def judge_pauses(self, limit_s: float) -> None:
        longest_s, start = self._longest_pause()
        began = datetime.now() - timedelta(seconds=time.monotonic() - start)
        said = (
            f"the longest pause of a client was {longest_s:.1f} s, from {began:%H:%M:%S}, at a load of {os.getloadavg()[0]:.1f}"
        )
        if longest_s > limit_s:
            raise Failed(f"{said}, and the limit is {limit_s:.0f} s: see {self._path}")
        say(said)
