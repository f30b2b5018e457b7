"""Hosts leave a cluster: only when others can take over, and with all that is theirs and nothing else."""

import os
import signal
import socket
import subprocess
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from neon_services.ground import linux

ROOT = Path(__file__).resolve().parents[3]


@pytest.fixture(scope="module")
def removal(load: Callable[[str], ModuleType]) -> ModuleType:
    return load("library/neon_removal.py")


@pytest.fixture(scope="module")
def uninstall(load: Callable[[str], ModuleType]) -> ModuleType:
    return load("library/neon_uninstall.py")


def test_a_node_goes_only_when_others_can_take_its_place(removal: ModuleType) -> None:
    def nodes(*ids: int, paused: int = 0) -> list[dict[str, Any]]:
        return [{"id": i, "scheduling": "pause" if i == paused else "active"} for i in ids]

    wanted = {"pageserver": 1, "safekeeper": 2, "compute_host": None}
    known = {"pageserver": nodes(1, 2), "safekeeper": nodes(1, 2, 3, 4), "compute_host": []}
    assert removal.plan(known, wanted) == ["pageserver", "safekeeper"]
    assert removal.plan(known | {"pageserver": nodes(2)}, wanted) == ["safekeeper"], "it is forgotten already"
    with pytest.raises(
        removal.TooFew, match="safekeeper 2 cannot be removed: 3 others are needed to replace it, and 2 respond"
    ):
        removal.plan(known | {"safekeeper": nodes(1, 2, 3, 4, paused=4)}, wanted)
    with pytest.raises(removal.TooFew, match="pageserver 1 cannot be removed"):
        removal.plan(known | {"pageserver": nodes(1)}, wanted)


def test_the_node_of_another_host_is_left_alone(removal: ModuleType) -> None:
    """Two numbers were swapped in the inventory, say."""
    nodes = {"safekeeper": [{"id": 1, "host": "10.0.0.1", "http_port": 7676}, {"id": 4, "host": "10.0.0.4", "http_port": 7676}]}
    removal.judge(nodes, {"safekeeper": 4}, "10.0.0.4")
    removal.judge(nodes, {"safekeeper": 9}, "10.0.0.4")  # forgotten already
    with pytest.raises(removal.Misnamed, match=r"has safekeeper 1 at 10.0.0.1, but the inventory at 10.0.0.4"):
        removal.judge(nodes, {"safekeeper": 1}, "10.0.0.4")


class Busy:
    """A control plane that needs a while until nothing counts on a node any more."""

    def __init__(self, error: type[Exception], statuses: list[int]) -> None:
        self.error, self.statuses, self.asked = error, statuses, list[str]()

    def call_patiently(self, method: str, path: str, body: Any = None, *, patience_s: float) -> None:
        self.asked.append(f"{method} {path}")
        if method == "DELETE" and self.statuses:
            status = self.statuses.pop(0)
            raise self.error(f"{status}", status)


def test_a_node_is_forgotten_when_nothing_counts_on_it(removal: ModuleType) -> None:
    api = Busy(removal.ApiError, [409, 409])
    removal.remove(api, "pageserver", 1, 60, lambda _: None)
    assert api.asked == ["PUT /control/v1/node/1/config", *["DELETE /control/v1/node/1"] * 3]
    removal.remove(Busy(removal.ApiError, [404]), "compute_host", "a", 60)
    with pytest.raises(removal.ApiError, match="409"):
        removal.remove(Busy(removal.ApiError, [409]), "compute_host", "a", -1)


def test_what_is_removed_purged_and_kept(uninstall: ModuleType, tmp_path: Path) -> None:
    own = "[Service]\nEnvironment=NEON_STARTED_WITH=1\n"
    (tmp_path / "sshd.service").write_text("[Service]\nReadWritePaths=/home\n")
    (tmp_path / "pageserver@1.service").write_text(own + "ReadWritePaths=-/data/pages '/data/the bucket'\n")
    (tmp_path / "safekeeper@1.service").write_text(own + "ReadWritePaths=/data/wal '/data/the bucket'\n")
    found = uninstall.services(tmp_path)
    pages, wal, bucket = (Path("/data", name) for name in ("pages", "wal", "the bucket"))
    assert found == {"pageserver@1.service": [pages, bucket], "safekeeper@1.service": [wal, bucket]}
    assert uninstall.plan(found, None, purge=False, keep=[]) == ([*found], [], [pages, bucket, wal])
    one = uninstall.plan(found, ["pageserver@1.service", "proxy.service"], purge=True, keep=[])
    assert one == (["pageserver@1.service"], [pages], [bucket]), "another service uses the bucket"
    assert uninstall.plan(found, None, purge=True, keep=[bucket / "objects"]) == ([*found], [pages, wal], [bucket])
    assert uninstall.plan({}, None, purge=True, keep=[]) == ([], [], [])


def test_clients_stop_before_the_services_that_they_use(uninstall: ModuleType) -> None:
    order = ["proxy", "compute@a", "compute_agent", "control_plane", "pageserver@1", "safekeeper@1", "object_store"]
    units = [f"{name}.service" for name in order]
    assert uninstall.in_stop_order(sorted(units)) == units


def test_endpoints_get_the_time_to_shut_down(uninstall: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the first process of an endpoint is signalled: it stops Postgres before the walproposer."""
    if not hasattr(os, "pidfd_open"):  # the module runs on a host's Python, which has both
        monkeypatch.setattr(os, "pidfd_open", linux.pidfd_open, raising=False)
        monkeypatch.setattr(signal, "pidfd_send_signal", linux.pidfd_send_signal, raising=False)
    scripts = {
        "ep-clean": "trap 'kill -0 $! && echo its child was left alone; exit' TERM; sleep 60 >&- & echo $$ $!; wait",
        "ep-stuck": "trap '' TERM; echo $$; exec sleep 60",
        "_agent": "echo $$; exec sleep 60",
    }
    started = {
        name: subprocess.Popen(["bash", "-c", script], stdout=subprocess.PIPE, text=True, start_new_session=True)
        for name, script in scripts.items()
    }
    try:
        for name, process in started.items():
            (tmp_path / name).mkdir()
            (tmp_path / name / "cgroup.procs").write_text(process.stdout.readline())
        assert uninstall.stop_endpoints(tmp_path, timeout_s=3) == ["ep-stuck"]
        assert started["ep-clean"].stdout.readline() == "its child was left alone\n"
        assert started["_agent"].poll() is None
        assert uninstall.stop_endpoints(tmp_path / "no agent") == []
    finally:
        for process in started.values():
            os.killpg(process.pid, signal.SIGKILL)
            process.communicate()


def test_no_unit_offers_a_directory_of_the_system_to_a_purge() -> None:
    """A purge deletes what a unit may write to."""
    templates = Path(__file__).parents[3].glob("roles/*/templates/*.service.j2")
    paths = [
        line.partition("=")[2]
        for one in templates
        for line in one.read_text().splitlines()
        if line.startswith("ReadWritePaths=")
    ]
    assert paths and [path for path in paths if not path.lstrip("-").startswith("{{")] == []


def test_the_bucket_is_never_purged(uninstall: ModuleType) -> None:
    store, pages = Path("/data/objects"), Path("/data/pages")
    found = {"object_store.service": [store], "pageserver@1.service": [pages]}
    assert uninstall.plan(found, None, purge=True, keep=[]) == ([*found], [pages], [store])
    found = {"pageserver@1.service": [pages, store / "pageserver"]}  # a directory in place of a bucket, as on a single node
    assert uninstall.plan(found, None, purge=True, keep=[store]) == ([*found], [pages], [store / "pageserver"])


@pytest.mark.long
def test_a_host_that_the_cluster_cannot_do_without_stays() -> None:
    """Its other services would go, too: with the broker, the store or the only control plane the whole cluster stops."""
    options = ["--inventory=molecule/operations/inventory/groups.yml", "--extra-vars=neon_address=10.0.0.1 remove_host=one"]
    command = ["ansible-playbook", "--connection=local", "--check", "playbooks/remove_host.yml", *options]
    done = subprocess.run(command, cwd=ROOT, text=True, capture_output=True, check=False)
    said = " ".join(done.stdout.split())
    assert "one is the only host of storage_broker, control_plane, proxies, object_store" in said, done.stdout


@pytest.mark.long
@pytest.mark.parametrize(
    "argv",
    [
        ["remove_host.yml", "--limit=ps2", "--extra-vars=remove_host=ps2"],
        ["recover.yml", "--tags=remote_storage"],
        ["remove_processes.yml", "--limit=ps2"],
    ],
)
def test_what_is_safe_only_as_a_whole_is_not_done_in_part(argv: list[str]) -> None:
    """Otherwise services go that nobody has taken over, or a bucket is taken from a cluster that lives."""
    command = ["ansible-playbook", "--inventory=ps1,ps2,", "--connection=local", "--check", f"playbooks/{argv[0]}", *argv[1:]]
    done = subprocess.run(command, cwd=ROOT, text=True, capture_output=True, check=False)
    assert done.returncode != 0 and "Run this without --limit" in done.stdout + done.stderr, done.stdout


def test_a_pageserver_is_drained_when_no_client_reads_from_it(load: Callable[[str], ModuleType]) -> None:
    drain = load("library/neon_drain.py")
    gone = {"pageserver": 2, "former_pageservers": [], "fixed": False}
    assert not drain.is_used([gone, gone | {"pageserver": 1, "fixed": True}], 1)
    assert drain.is_used([gone, gone | {"pageserver": 1}], 1)
    assert drain.is_used([gone, gone | {"former_pageservers": [1]}], 1)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        there = {"id": 2, "http_host": "127.0.0.1", "http_port": listener.getsockname()[1]}
        assert drain.has_others([there], 1)
        assert not drain.has_others([there], 2)
        assert not drain.has_others([there | {"scheduling": "pause"}], 1)
    assert drain.is_active([there], 2) and not drain.is_active([there | {"scheduling": "draining"}], 2)
    assert not drain.has_others([there], 1), "it does not answer"
