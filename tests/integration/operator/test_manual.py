"""Commands of the manual that start single programs, and those for developers."""

import json
import re
import socket

import pytest

from neon_services.ground.auth import KeyRing, Scope
from neon_services.local.certificates import Authority
from tests.harness.manual import REPOSITORY, documented
from tests.harness.manual.shell import Shell
from tests.harness.waiting import wait_until
from tests.simulation.planted import PLANTED
from tests.support.cluster import free_port, http, temporary_cluster
from tests.support.membership_support import write_row

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.postgres]


@pytest.fixture
def shell(tmp_path):
    return Shell(tmp_path, no_proxy="*")


@pytest.fixture
def in_clone(shell):
    shell.directory = REPOSITORY
    shell.environment["MAKEFLAGS"] = ""
    return shell


def test_a_control_plane_and_a_proxy_by_hand(shell):
    assert re.fullmatch(r"[0-9a-f]{64}\n", shell.run(documented("openssl rand -hex 32")))
    shell.run(documented("openssl rand -hex 32 >"))
    (shell.directory / "bucket").mkdir()
    bucket = {"/srv/bucket": shell.directory / "bucket"}
    control, postgres, https, status, dead = (f"127.0.0.1:{free_port()}" for _ in range(5))
    Authority(shell.directory, "manual").install(shell.directory, "*.db.example.org", "127.0.0.1")
    names = {"0.0.0.0:5432": postgres, "0.0.0.0:443": https, "127.0.0.1:7001": status}
    names |= {"10.0.0.1:1234": dead, "10.0.0.2:1234": control, "zone.key": "server.key", "zone.crt": "server.crt"}
    with (
        shell.background(documented("control_plane run", bucket | {"10.0.0.1:1234": control})),
        shell.background(documented("proxy --zone", names)),
    ):
        key = shell.run(documented("control_plane api-key", bucket)).strip()
        url, ca_file = f"https://{https}/api/v2/projects", shell.directory / "ca-manual.pem"
        assert wait_until(lambda: http("GET", url, token=key, ca_file=ca_file), "the API through the proxy")["projects"] == []
        socket.create_connection(("127.0.0.1", int(postgres.partition(":")[2]))).close()


def test_keys_made_by_openssl_check_tokens(shell):
    (shell.directory / "keys").mkdir()
    shell.run(documented("openssl genpkey"))
    token = shell.run("neon-admin --control-plane 127.0.0.1:9 --signing-key private.pem token safekeeperdata").strip()
    assert KeyRing(shell.directory / "keys", "keys").check(token).scope is Scope.SAFEKEEPER_DATA


def test_the_brokers_news_and_a_move_without_a_control_plane(shell):
    with temporary_cluster("neon-manual-", safekeepers=4, voters=3) as cluster:
        compute = cluster.make_compute()
        compute.start()
        with shell.background(
            "timeout 60 " + documented("curl -sN", {"BROKER:50051": f"127.0.0.1:{cluster.broker_port}"})
        ) as curl:
            assert str(cluster.timeline) in json.dumps(json.loads(curl.stdout.readline()))
        compute.process.stop(60)
        row = write_row(cluster)
        shell.run(documented("sudo neon-admin migrate", {"FILE": row}))
        members = cluster.safekeepers[3].status(cluster.tenant, cluster.timeline)["mconf"]["members"]
        assert [member["id"] for member in members] == [2, 3, 4]


def test_the_example_inventory_can_be_copied(in_clone, tmp_path):
    in_clone.run(documented("cp -r inventory/example", {"inventory/mine": tmp_path / "mine"}))
    assert json.loads(in_clone.run(f"ansible-inventory -i {tmp_path}/mine --list"))["safekeepers"]["hosts"]


def test_simulations(in_clone):
    assert "100 schedules, 0 violations" in in_clone.run(documented("make simulate SEEDS", {"100000": 100}))
    assert "100 schedules, 0 violations" in in_clone.run(f"SEEDS=100 {documented('make simulate')}")
    for command in (
        documented("python -m simulation SEED", {"SEED": 3}),
        documented("python -m simulation.page_store", {"SEED": 3}),
        documented("python -m simulation.mirror", {"SEED": 3}),
        documented("python -m simulation.control_plane", {"SEED": 3}),
        documented("python -m simulation.failover", {"SEED": 3}),
        documented("python -m simulation.soak", {"N": 6, "SEED": 3}),
    ):
        assert len(in_clone.run(command, timeout=900).splitlines()) > 5
    name = PLANTED[0].name
    assert "VIOLATION" in in_clone.run(documented("python -m tests.simulation.table", {"NAME": name}))


def test_lists_for_developers(in_clone):
    assert "since the last release call for: " in in_clone.run(documented("make shards"))
    assert "the working tree calls for: " in in_clone.run(documented("make affected BASE=main LIST=yes", {"main": "HEAD"}))


def test_the_reference_is_regenerated_unchanged(in_clone):
    pages = {path: path.read_text() for path in (REPOSITORY / "docs/reference").iterdir()}
    in_clone.run(documented("make reference"), timeout=600)
    assert pages == {path: path.read_text() for path in pages}
