"""A cluster is recovered on other hosts while its own ones live on: every service that writes to the bucket ends by itself."""

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from neon_services.ground.process import EXIT_TAKEN_OVER
from neon_services.local.services import write_pageserver_config
from tests.s3_store import Store, running_store
from tests.support.cluster import SCRIPTS, free_port
from tests.support.safekeeper_support import Service

pytestmark = pytest.mark.cluster

NUMBER = "/b/mine/cluster_epoch"
KEYS = {"AWS_ACCESS_KEY_ID": "unused", "AWS_SECRET_ACCESS_KEY": "unused"}


@pytest.fixture
def store() -> Iterator[Store]:
    with running_store() as server:
        yield server


def services(base: Path, endpoint: str, epoch: int) -> dict[str, Service]:
    """The three that write to the bucket, by where they answer."""
    table = f"{{ bucket_name = 'b', bucket_region = 'r', endpoint = '{endpoint}' }}"
    ports = [free_port() for _ in range(5)]
    listen = [f"127.0.0.1:{port}" for port in ports]
    write_pageserver_config(base, ports[0], ports[1], free_port())
    settings = base / "pageserver/pageserver.toml"
    lines = [line for line in settings.read_text().splitlines() if not line.startswith("remote_storage")]
    settings.write_text("\n".join([f"remote_storage = {table}", *lines]))
    (base / "safekeeper").mkdir()
    (base / "password.key").write_text("0" * 64)
    safekeeper = ["-D", str(base / "safekeeper"), "--id", "1", "--listen-pg", listen[2], "--listen-http", listen[3]]
    control_plane = ["run", "--listen", listen[4], "--zone", "db.test", "--password-key-file", str(base / "password.key")]
    made = {
        f"http://{listen[1]}/v1/status": ["pageserver", "-D", str(base / "pageserver")],
        f"http://{listen[3]}/v1/status": ["safekeeper", *safekeeper, "--remote-storage", table],
        f"http://{listen[4]}/status": ["control_plane", *control_plane, "--remote-storage", table],
    }
    found = {}
    for url, (name, *arguments) in made.items():
        found[url] = Service(name, [str(SCRIPTS / name), *arguments], base / f"{name}-{epoch}.log")
        found[url].environment = KEYS | {"NEON_CLUSTER_EPOCH": str(epoch), "NEON_CLUSTER_EPOCH_KEY": "mine/cluster_epoch"}
    return found


def test_a_silent_store_keeps_nobody_from_starting_nor_from_stopping(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:  # takes connections, and never answers
        running = services(tmp_path, f"http://127.0.0.1:{silent.getsockname()[1]}", epoch=1)
        pages, safekeeper, _ = running.items()  # a control plane cannot decide without the bucket
        try:
            for url, service in (pages, safekeeper):
                service.start()
                service.wait_http(url)
                assert service.stop() == 0
        finally:
            for service in running.values():
                service.kill()


def test_what_is_left_of_a_recovered_cluster_ends(tmp_path: Path, store: Store) -> None:
    running = services(tmp_path, store.url, epoch=1)
    later = services(tmp_path / "later", store.url, epoch=2)
    try:
        for service in running.values():
            service.start()
        for url, service in running.items():
            service.wait_http(url)
        store.objects[NUMBER] = b"2"
        before = set(store.objects)
        for service in running.values():
            assert service.popen is not None and service.popen.wait(60) == EXIT_TAKEN_OVER, service.log.read_text()
            assert "error: this cluster was recovered on other hosts" in service.log.read_text()
        assert store.objects.keys() == before
        for service in running.values():  # as after a reboot
            service.start()
            assert service.popen is not None and service.popen.wait(30) == EXIT_TAKEN_OVER, service.log.read_text()
        for service in later.values():
            service.start()
        for url, service in later.items():
            service.wait_http(url)
    finally:
        for service in (*running.values(), *later.values()):
            service.kill()
