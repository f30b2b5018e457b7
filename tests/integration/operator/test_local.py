"""``make local`` as its user meets it: the real command in a process, stopped and killed in every way, with its data kept."""

import json
import os
import re
import signal
import subprocess
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from neon_services.local.processes import SCRIPTS, find_marked, give_to_services, installed_majors, kill
from neon_services.local.services import http
from neon_services.local.state import read_state
from tests.harness.manual import REPOSITORY, documented
from tests.harness.manual.shell import Shell
from tests.harness.waiting import wait_until
from tests.support.cluster import titled
from tests.support.local_support import Local, execute
from tests.support.local_support import local as local

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]


@pytest.fixture
def other(local):
    with closing(Local(local.data.with_name("other"))) as made:
        yield made


@pytest.mark.long
def test_data_and_address_outlive_every_way_to_stop(local: Local) -> None:
    first = local.start()
    execute(first, "create table t (how text)")

    execute(first, "insert into t values ('Ctrl-C')")
    again = subprocess.run(local.argv, capture_output=True, text=True)
    assert again.returncode == 2 and again.stderr.count("\n") == 1 and f"pid {local.popen.pid}" in again.stderr
    local.signal(signal.SIGINT)
    assert local.wait() == 0, local.text
    (log,) = local.data.glob("compute_agent/*.log")
    assert "stopped at" in log.read_text(), "Postgres had the time to send its last WAL"

    assert local.start() == first
    execute(first, "insert into t values ('a power cut')")
    kill([local.popen.pid, *find_marked(local.data)])
    local.popen.wait()

    assert local.start() == first
    execute(first, "insert into t values ('Ctrl-C twice')")
    local.signal(signal.SIGINT)
    wait_until(lambda: "stopping" in local.text, "it to begin to stop", 10)
    local.signal(signal.SIGINT)
    assert local.wait() == 0, local.text

    assert local.start() == first
    assert execute(first, "select how from t") == [("Ctrl-C",), ("a power cut",), ("Ctrl-C twice",)]
    local.signal(signal.SIGTERM)
    assert local.wait() == 0, local.text


@pytest.mark.long
@pytest.mark.parametrize("home", ["a long hôme " * 10, "a,😀"], ids=["long", "comma"])
def test_the_directory_may_have_a_path_that_no_socket_can_have(local, home):
    with closing(Local(local.data.parent / home / "data")) as deep:
        deep.data.parent.mkdir()
        execute(deep.start(), "create table t as select 1 as n")
        kill([deep.popen.pid, *find_marked(deep.data)])
        deep.popen.wait()
        assert execute(deep.start(), "table t") == [(1,)]
        agent = (deep.data / "compute_agent/compute_agent.pid").read_text().strip()
        link = re.search(r"--workdir=([^\0]+)", Path(f"/proc/{agent}/cmdline").read_text())[1]
        deep.signal(signal.SIGINT)
        assert deep.wait() == 0, deep.text
        assert not Path(link).parents[1].exists() and list(deep.data.glob("compute_agent/*.log"))


def test_a_python_that_the_services_cannot_reach_is_named(local):
    private, environment = local.data.with_name("private"), local.data.with_name("venv")
    private.mkdir(mode=0o700)
    real = Path(sys.executable).resolve()
    (private / real.name).symlink_to(real)
    subprocess.run([private / real.name, "-m", "venv", "--without-pip", environment], check=True)
    (environment / "bin/compute_ctl").touch()
    variables = os.environ | {"PYTHONPATH": os.pathsep.join([str(REPOSITORY), *sys.path])}
    refused = subprocess.run([environment / "bin/python", *local.argv[1:]], env=variables, capture_output=True, text=True)
    assert refused.returncode == 2 and f"a link to {private}/" in refused.stderr and f"with {real}\n" in refused.stderr
    assert not local.data.exists()


@pytest.mark.long
def test_two_that_start_at_once_both_work(local, other):
    with ThreadPoolExecutor(2) as threads:
        started = list(threads.map(lambda one: one.start(180), (local, other)))
    assert [execute(connstr, "select 1") for connstr in started] == [[(1,)]] * 2


@pytest.mark.long
def test_it_starts_again_after_another_one_has_taken_its_ports(local, other):
    execute(local.start(), "create table t as select 1 as n")
    local.signal(signal.SIGINT)
    assert local.wait() == 0, local.text
    other.data.mkdir()
    state = read_state(other.data / "state.json", installed_majors())
    state.ports = read_state(local.data / "state.json", installed_majors()).ports
    state.save(other.data / "state.json")
    give_to_services(other.data)
    theirs = other.start()
    assert execute(local.start(), "table t") == [(1,)]
    assert execute(theirs, "select to_regclass('t')") == [(None,)]


def test_an_encrypted_directory_stays_so_and_needs_its_root_key(local):
    plain, root_key = local.argv, local.data / "root.key"
    local.argv = plain + documented("neon-local --encrypt").split()[1:]
    first = local.start()
    execute(first, "create table t as select 'marker-7f3a9c' as text")
    local.signal(signal.SIGINT)
    assert local.wait() == 0, local.text
    stored = [path.read_bytes() for path in local.data.glob("remote*/**/*") if path.is_file()]
    assert stored and not any(text in content for content in stored for text in (b"marker-7f3a9c", b"neondb_owner"))

    aside = root_key.rename(root_key.with_name("aside"))
    for argv, text in ((plain, "no root key is configured"), (local.argv, "has a bucket already")):
        refused = subprocess.run(argv, capture_output=True, text=True)
        assert refused.returncode and text in refused.stderr
    aside.rename(root_key)
    local.argv = plain
    assert execute(local.start(), "select text from t") == [("marker-7f3a9c",)]


def test_an_extension_stays_enabled_and_a_typo_changes_nothing(local):
    plain = local.argv
    refused = subprocess.run([*plain, "--extension", "pgvector"], capture_output=True, text=True)
    assert refused.returncode == 2 and "its name is vector" in refused.stderr and not local.data.exists()
    local.argv = plain + documented("neon-local --extension").split()[1:]
    execute(local.start(), "create extension rum")
    local.signal(signal.SIGINT)
    assert local.wait() == 0, local.text
    local.argv = plain
    execute(local.start(), "drop extension rum; create extension rum")
    command = subprocess.check_output(
        ["sh", "-c", documented("make local EXTENSIONS") + " -n MAKE=:"], cwd=REPOSITORY, text=True
    )
    assert "--extension=rum" in command


def test_forked_services_have_only_their_own_metrics_and_environment(local, monkeypatch):
    monkeypatch.setenv("OF_THE_CALLER", "a secret")
    local.start()
    pids = find_marked(local.data)
    assert not titled(pids, b"fork_server"), "it has ended, and each service shows its own command line"
    assert not [pid for pid in titled(pids, b"/bin/") if b"OF_THE_CALLER" in Path(f"/proc/{pid}/environ").read_bytes()]
    port = json.loads((local.data / "state.json").read_text())["ports"]["proxy http"]
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://127.0.0.1:{port}/metrics") as answer:
        families = set(re.findall(r"^# TYPE ([a-z]+)_", answer.read().decode(), re.MULTILINE))
    assert families <= {"neon", "process", "proxy", "python", "tls"} and "proxy" in families


def test_a_service_that_dies_is_named_and_the_rest_stopped(local: Local) -> None:
    local.start()
    (pid,) = titled(find_marked(local.data), b"safekeeper2")
    os.kill(pid, signal.SIGKILL)
    began = time.monotonic()
    assert local.wait() == 1
    assert time.monotonic() - began < 30
    assert f"error: safekeeper2 was killed by SIGKILL. Its log {local.data}/safekeeper2.log ends with:" in local.text


def test_ctrl_c_during_the_imports_prints_no_traceback(local):
    modules = local.data.with_name("modules")
    modules.mkdir()
    (modules / "argparse.py").write_text("import signal; signal.raise_signal(signal.SIGINT)")
    done = subprocess.run(local.argv, env=os.environ | {"PYTHONPATH": str(modules)}, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.long
def test_the_command_is_killed_in_its_first_start(local: Local) -> None:
    """The next start ends what is left of it, and finishes the work."""
    local.launch()
    wait_until(lambda: list(local.data.glob("pageserver/tenants/*/timelines/*")), "the creation of a database", 60)
    local.signal(signal.SIGKILL)
    assert execute(local.start(), "select 1") == [(1,)]


@pytest.mark.long
def test_neon_admin_finds_the_bucket(local: Local) -> None:
    local.argv.append("--encrypt")
    execute(local.start(300), "create table t as select 1")
    shell = Shell(local.data.parent, SUDO_USER="ada")
    shell.install("neon-admin", SCRIPTS / "neon-admin", "--data", local.data.name)
    api = f"http://127.0.0.1:{json.loads((local.data / 'state.json').read_text())['ports']['control plane']}/api/v2"
    (key,) = shell.run(documented("sudo neon-admin api-key --name YOU")).splitlines()
    (project,) = http("GET", f"{api}/projects", token=key)["projects"]
    narrow = json.loads(shell.run(documented("sudo neon-admin api-key --name ci", {"ID": project["id"]}) + " --json"))
    with pytest.raises(OSError, match="403"):
        http("DELETE", f"{api}/projects/{project['id']}", token=narrow["message"])
    assert "2 keys fit root key" in shell.run(documented("sudo neon-admin encryption-keys check"))
    check = documented("sudo neon-admin check-bucket")
    wait_until(lambda: list(local.data.glob("remote-wal/*/*/0*")), "WAL to reach the bucket")
    assert shell.run(f"{check} --tenant {project['id']}").endswith("everything is intact\n")
    events = ("neon-api-key", "neon-admin encryption-keys", "neon-admin check-bucket", "ada@")
    wait_until(lambda: all(event in str(http("GET", f"{api}/audit", token=key)) for event in events), "the audit events")
    for words, status, cause in (
        ("api-key --name x --project absent", 1, "absent"),
        ("api-key --name x --project '' --role viewer", 1, "is empty"),
        ("check-bucket --grace-period soon", 2, "--grace-period"),
        (f"check-bucket --tenant {'0' * 32}", 2, "error: found no pageserver data"),
        ("mirror points", 2, "bucket_mirror"),
        ("migrate --row row.json", 2, "move timeline"),
    ):
        (said,) = shell.run(f"neon-admin {words}", status=status).splitlines()
        assert said.startswith("error: ") and cause in said
    local.signal(signal.SIGINT)
    assert local.wait() == 0, local.text
    assert {path.owner() for path in local.data.glob("remote/**/*")} == {local.data.owner()}

    for layer in local.data.glob("remote/tenants/*/timelines/*/*__*"):
        layer.write_bytes(layer.read_bytes()[::-1])
    said = shell.run(check, status=3)
    assert "CORRUPT" in said and "problem: objects are corrupt" in said and "slow Python" not in said


@pytest.mark.long
def test_make_local_and_neon_admin(local: Local, tmp_path: Path) -> None:
    local.argv = ["env", "-C", str(REPOSITORY), f"DATA={local.data}", "CACHE_LIMIT_MB=64", "MAKEFLAGS="]
    local.argv += documented("make local").split()
    assert execute(local.start(patience_s=300), "show neon.cache_limit") == [("64MB",)]
    shell, status = Shell(tmp_path), documented("neon-admin --data", {"DIR": local.data})
    assert shell.run(status).endswith("Tenants: 1, timelines: 1. Healthy.\n")
    assert "use pg_dump" in shell.run(f"neon-admin --data {local.data} import local", status=2)
    os.killpg(local.popen.pid, signal.SIGINT)  # as a terminal does
    local.wait()
    assert "does not answer" in shell.run(status, status=1)
