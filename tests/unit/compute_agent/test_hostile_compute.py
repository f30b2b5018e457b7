"""A superuser decides what is in the directory of its compute, and what answers there: the agent falls for none of it."""

import asyncio
import fcntl
import os
import socket
import stat
import subprocess
import time
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest
import yaml

from neon_services.compute_agent.compute import Compute, ComputeFailed
from neon_services.compute_agent.directory import Directory, Trash
from neon_services.compute_agent.processes import NotifySocket
from neon_services.compute_agent.sandbox import FIRST_UID
from neon_services.compute_agent.schema import dump_schema
from neon_services.control_plane.nodes import agent_schema
from neon_services.ground.http import ApiError


@pytest.fixture
def directory(tmp_path_factory: pytest.TempPathFactory) -> Directory:
    made = Directory(tmp_path_factory.mktemp("a") / "ep")  # short, for sockets
    made.make(os.geteuid())
    return made


@pytest.fixture
def neighbour(directory: Directory) -> Path:
    path = directory.path.with_name("neighbour")
    path.mkdir()
    (path / "file").write_text("secret")
    return path


@pytest.fixture
async def compute(directory: Directory) -> AsyncIterator[Compute]:
    made = Compute(directory, Mock(has=lambda endpoint_id, pid: False))
    yield made
    made.detach()


async def answering(path: Path, body: bytes, status: int = 200) -> asyncio.Server:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 %d -\r\nContent-Length: %d\r\n\r\n%s" % (status, len(body), body))
        writer.close()

    return await asyncio.start_unix_server(answer, path)


def test_links_and_pipes_are_neither_read_nor_written(directory: Directory, neighbour: Path) -> None:
    (directory.path / "link").symlink_to(neighbour / "file")
    os.mkfifo(directory.path / "pipe")
    for name in ("link", "pipe"):
        with pytest.raises(PermissionError):
            directory.open(name)
        directory.write(name, b"new")
        with directory.open(name) as file:
            assert file.read() == b"new"
    assert (neighbour / "file").read_text() == "secret"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives files away")
def test_a_link_to_a_directory_leads_to_no_file_of_another_user(directory: Directory, neighbour: Path) -> None:
    directory.make(1234)
    (directory.path / "pgdata").symlink_to(neighbour)
    with pytest.raises(PermissionError), directory.pinned("pgdata/file", stat.S_IFREG):
        pass


async def test_all_is_deleted_however_deep_and_nothing_else(directory: Directory, neighbour: Path) -> None:
    (directory.path / "link").symlink_to(neighbour)
    await asyncio.to_thread(subprocess.run, ["mkdir", "-p", "d/" * 1500], cwd=directory.path, check=True)
    trash = Trash(directory.path.with_name("_trash"))
    trash.take(directory.path)
    await trash.empty()
    assert sorted(neighbour.parent.rglob("*")) == [neighbour, neighbour / "file"]


async def test_a_neighbour_is_not_configured_through_a_link(compute: Compute, directory: Directory, neighbour: Path) -> None:
    (directory.path / "api").symlink_to(neighbour / "api")
    async with await answering(neighbour / "api", b"{}"):
        with pytest.raises(ComputeFailed, match="not the file that the compute created"):
            await compute.configure("{}")


async def test_a_process_of_somebody_else_is_not_taken_over(compute: Compute, directory: Directory) -> None:
    directory.write("pgdata.lock", b"%d\n" % os.getpid())
    with directory.open("pgdata.lock") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert not await compute.find_running()


@pytest.mark.parametrize("body", [b"[]", b"\xff", b'{"last_active": 1}', b"[" * 60000, b" " * 70000 + b"{}"], ids=len)
async def test_nonsense_is_a_failure_of_that_compute(compute: Compute, directory: Directory, body: bytes) -> None:
    async with await answering(directory.path / "api", body):
        with pytest.raises(ComputeFailed):
            await compute.ask_last_active()


async def test_nothing_is_passed_on_for_which_a_control_plane_refuses_the_host(compute: Compute, directory: Directory) -> None:
    async with await answering(directory.path / "api", b'{"last_active": "9999-01-01T00:00:00Z", "error": [1]}'):
        await compute.ask_last_active()
        await compute.configure("")
    assert compute.last_active is not None and compute.last_active <= time.time()
    assert compute.error == "[1]"


@pytest.mark.parametrize(("status", "passed_on"), [(412, 503), (500, 422)])
async def test_a_collation_check_during_a_stop_can_be_retried(
    compute: Compute, directory: Directory, status: int, passed_on: int
) -> None:
    async with await answering(directory.path / "api", b'{"error": "the reason"}', status):
        with pytest.raises(ApiError, match="the reason") as caught:
            await compute.collations("")
    assert caught.value.status == passed_on


async def test_agent_and_control_plane_have_one_limit_for_a_collation_report(compute: Compute, directory: Directory) -> None:
    limit = agent_schema.size_max("/v1/endpoint/ep/collations?refresh=")
    async with await answering(directory.path / "api", b"{}".ljust(limit + 1)):
        with pytest.raises(ComputeFailed, match=f"more than {limit} bytes"):
            await compute.collations("")


async def test_notifications_without_end_do_not_hold_the_agent(directory: Directory) -> None:
    path, heard = directory.path / "notify", []

    def send_another(message: object) -> None:
        heard.append(message)
        assert len(heard) < 1000
        sender.sendto(b"READY=1", str(path))

    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        with closing(NotifySocket(path, os.geteuid(), send_another)) as notifications:
            send_another(None)
            notifications.receive()
        assert len(heard) > 3


async def test_a_dump_without_end_does_not_fill_the_memory(directory: Directory) -> None:
    with pytest.raises(ApiError, match="more than"):
        await dump_schema(["sh", "-c", "exec head -c 200M /dev/zero"], directory.path, 1, "postgres")


def test_the_firewall_knows_the_users_of_endpoints() -> None:
    variables = yaml.safe_load((Path(__file__).parents[3] / "roles/cluster/vars/main.yml").read_text())
    assert (variables["cluster_compute_first_uid"], FIRST_UID % 65536) == (FIRST_UID, 0)
