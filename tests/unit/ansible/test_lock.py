"""One run at a time: real runs, whose lock is in a directory of the test."""

import contextlib
import json
import os
import signal
import subprocess
from pathlib import Path

import pytest

from tests.harness.ports import free_port
from tests.harness.waiting import wait_until
from tests.unit.ansible.conftest import ROOT


@pytest.fixture
def start(tmp_path):
    """A run that takes the lock twice, says who has it, and with ``stay`` waits to be killed."""
    os.mkfifo(tmp_path / "never")

    @contextlib.contextmanager
    def start(*, stay=False, expires_s=60):
        lock = {"neon_lock": {"path": str(tmp_path / "lock"), "expires_s": expires_s}, "register": "lock"}
        tasks = [lock, lock, {"debug": {"msg": "<{{ lock.holder | default('mine') }}>"}}]
        tasks += [{"raw": f"cat {tmp_path}/never"}] if stay else []
        (playbook := tmp_path / f"stay-{stay}.json").write_text(
            json.dumps([{"hosts": "localhost", "gather_facts": False, "tasks": tasks}])
        )
        with subprocess.Popen(["ansible-playbook", playbook], cwd=ROOT, stdout=subprocess.PIPE, text=True) as run:
            try:
                yield run, next(line for line in run.stdout if '"msg"' in line)
            finally:
                run.kill()

    yield start
    os.close(os.open(tmp_path / "never", os.O_RDWR))  # ends the readers that killed runs have left


def is_locked(tmp_path):
    return subprocess.run(["flock", "--nonblock", tmp_path / "lock", "true"]).returncode == 1


@pytest.mark.long
def test_the_second_run_is_told_who_has_the_lock_and_a_killed_run_frees_it(start, tmp_path):
    with start(stay=True) as (first, said):
        assert "<mine>" in said
        with start() as (_, said):
            assert "stay-True.json of " in said and f"process {first.pid}, since" in said
    wait_until(lambda: not is_locked(tmp_path), "the lock to be free")


def test_a_worker_that_outlives_its_killed_run_does_not_keep_the_lock(tmp_path):
    os.mkfifo(gate := tmp_path / "gate")
    lock = {"neon_lock": {"path": f"{{{{ lookup('pipe', 'cat {gate}') }}}}"}}  # the worker evaluates this
    (playbook := tmp_path / "play.json").write_text(
        json.dumps([{"hosts": "localhost", "gather_facts": False, "tasks": [lock]}])
    )
    with subprocess.Popen(["ansible-playbook", playbook], cwd=ROOT, stdout=subprocess.DEVNULL) as run, gate.open("w") as path:
        run.kill()
        run.wait()
        path.write(str(tmp_path / "lock"))
    wait_until((tmp_path / "lock/holder").exists, "the worker to take the lock")
    wait_until(lambda: not is_locked(tmp_path), "the lock to be free")


@pytest.mark.long
def test_the_lock_expires_when_the_control_node_is_silent_and_is_taken_again(start, tmp_path):
    with start(stay=True, expires_s=4):
        (shell,) = subprocess.check_output(["pgrep", "--full", f"neon-lock {tmp_path}/lock"], text=True).split()
        keeper = int(Path(f"/proc/{shell}/stat").read_text().split()[3])
        os.kill(keeper, signal.SIGSTOP)
        try:
            wait_until(lambda: not is_locked(tmp_path), "the lock to expire")
        finally:
            os.kill(keeper, signal.SIGCONT)
        wait_until(lambda: is_locked(tmp_path), "the keeper to take the lock again")


@pytest.mark.long
def test_a_safekeeper_that_is_down_does_not_end_the_run(tmp_path):
    hosts = {"down": {"ansible_host": "127.0.0.1", "ansible_port": free_port()}}
    tasks = [{"import_role": {"name": "cluster", "tasks_from": "lock"}}]
    plays = [
        {"hosts": "all", "gather_facts": False, "tasks": some} for some in (tasks, [{"debug": {"msg": "the run goes on"}}])
    ]
    (tmp_path / "hosts.json").write_text(json.dumps({"safekeepers": {"hosts": hosts}}))
    (tmp_path / "plays.json").write_text(json.dumps(plays))
    argv = ["ansible-playbook", f"--inventory={tmp_path}/hosts.json", tmp_path / "plays.json"]
    assert "the run goes on" in subprocess.check_output(argv, cwd=ROOT, text=True)
