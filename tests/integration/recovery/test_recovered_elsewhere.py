"""A cluster is recovered on other hosts while its own ones live on: every service that writes to the bucket ends by itself."""

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from neon_services.ground.process import EXIT_TAKEN_OVER
from tests.harness.s3_store import Store, running_store
from tests.integration.recovery.epoch_support import services

pytestmark = pytest.mark.cluster

NUMBER = "/b/mine/cluster_epoch"


@pytest.fixture
def store() -> Iterator[Store]:
    with running_store() as server:
        yield server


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
