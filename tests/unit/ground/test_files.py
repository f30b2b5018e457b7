"""Durable replacement with a failure at every step, the pid file, and objects in a directory."""

import asyncio
import errno
import multiprocessing
import os
import subprocess
import sys
import threading
import tracemalloc
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from neon_services.ground import durable
from neon_services.ground.disk import Disk
from neon_services.ground.errors import ConfigError, NeonError
from neon_services.ground.process import PidFile
from neon_services.ground.remote_storage import (
    LocalFsStorage,
    ObjectNotFound,
    RemoteStorageError,
    open_remote_storage,
    parse_remote_storage_option,
)
from neon_services.ground.storage import directory as directory_storage


class Stopped(Exception):
    """The power goes away here."""


def test_replacement_is_all_or_nothing_at_every_step(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "file"
    for steps in range(20):
        path.write_bytes(b"old")
        left = steps

        def wrap(real: Any) -> Any:
            def call(*arguments: Any, **options: Any) -> Any:
                nonlocal left
                left -= 1
                if left < 0:
                    raise Stopped
                return real(*arguments, **options)

            return call

        with monkeypatch.context() as patch:
            patch.setattr(os, "fsync", wrap(os.fsync))
            patch.setattr(Path, "rename", wrap(Path.rename))
            try:
                durable.replace_durably(path, b"new content")
            except Stopped:
                assert path.read_bytes() in (b"old", b"new content")
                continue
        assert path.read_bytes() == b"new content"
        assert steps == 3, "sync of the file, rename, sync of the directory"
        return
    pytest.fail("replacement never finished")


def test_the_order_of_the_steps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    steps: list[str] = []
    rename = Path.rename
    monkeypatch.setattr(os, "fsync", lambda fd: steps.append("dir" if Path(f"/proc/self/fd/{fd}").is_dir() else "file"))
    monkeypatch.setattr(Path, "rename", lambda self, to: (steps.append("rename"), rename(self, to))[1])
    durable.replace_durably(tmp_path / "a", b"x")
    assert steps == ["file", "rename", "dir"]
    steps.clear()
    durable.replace_durably(tmp_path / "a", b"y", sync=False)
    assert steps == ["rename"]
    assert (tmp_path / "a").read_bytes() == b"y"


def test_syncing_a_file_system(tmp_path: Path) -> None:
    durable.sync_filesystem(tmp_path)
    with pytest.raises(FileNotFoundError):
        durable.sync_filesystem(tmp_path / "absent")


def _hold(path: Path, held: Any, done: Any) -> None:
    lock = PidFile(path)
    held.set()
    done.wait(20)
    del lock


def test_the_pid_file_excludes_and_is_free_after_death(tmp_path: Path) -> None:
    path = tmp_path / "service.pid"
    context = multiprocessing.get_context("spawn")
    held, done = context.Event(), context.Event()
    holder = context.Process(target=_hold, args=(path, held, done))
    holder.start()
    try:
        assert held.wait(20)
        with pytest.raises(ConfigError, match=rf"locked by another process \(pid {holder.pid}\): stop it first"):
            PidFile(path)
    finally:
        holder.kill()
        holder.join(20)
    PidFile(path)
    assert path.read_text() == f"{os.getpid()}\n"


@pytest.mark.parametrize("replaced", [False, True])
async def test_who_holds_a_pid_file_notices_that_its_directory_was_emptied(tmp_path: Path, replaced: bool) -> None:
    path = tmp_path / "service.pid"
    lock = PidFile(path)
    watch = asyncio.ensure_future(lock.wait_until_lost())
    await asyncio.sleep(0)
    assert not watch.done()
    path.unlink()
    if replaced:
        path.touch()  # as when another disk is mounted there
    with pytest.raises(NeonError, match="was emptied, or is on another disk"):
        await asyncio.wait_for(watch, 20)


def test_run_service_turns_errors_into_one_line_and_a_code() -> None:
    program = """
import sys
from neon_services.ground import errors, process
async def main():
    raise eval(sys.argv[1])
sys.exit(process.run_service(main))
"""
    for error, code, text in (
        ("errors.ConfigError('say --x')", 2, "error: say --x"),
        ("errors.CorruptionError('file y')", 1, "error: file y"),
        ("OSError(28, 'No space left')", 1, "No space left"),
    ):
        done = subprocess.run([sys.executable, "-c", program, error], capture_output=True, text=True, check=False, timeout=20)
        assert done.returncode == code
        assert text in done.stderr
        assert "Traceback" not in done.stderr


# -- objects in a directory


@pytest.fixture
async def storage(tmp_path: Path) -> AsyncIterator[LocalFsStorage]:
    storage = LocalFsStorage(tmp_path / "bucket")
    yield storage
    await storage.close()


async def test_objects(storage: LocalFsStorage, tmp_path: Path) -> None:
    await storage.put("a/b/one", b"0123456789")
    await storage.put("a/b/one", b"replaced!!")
    await storage.put("a/two", b"2")
    (tmp_path / "local").write_bytes(b"from a file")
    await storage.put_file("c", tmp_path / "local")
    assert await storage.get("a/b/one") == b"replaced!!"
    assert await storage.get("a/b/one", 2, 5) == b"pla"
    assert await storage.get("a/b/one", 8) == b"!!"
    assert await storage.get("a/b/one", 5, 5) == b""
    assert await storage.list_keys("") == ["a/b/one", "a/two", "c"]
    assert await storage.list_keys("a/t") == ["a/two"]
    assert await storage.list_keys("absent/") == []
    assert await storage.list_directories("") == ["a"]
    assert await storage.list_directories("a/") == ["b"]
    await storage.get_file("c", tmp_path / "downloaded")
    assert (tmp_path / "downloaded").read_bytes() == b"from a file"
    await storage.delete(["a/two", "never was"])
    assert await storage.list_keys("a/") == ["a/b/one"]
    for missing in ("a/two", "a/b/one/below"):
        with pytest.raises((ObjectNotFound, RemoteStorageError)):
            await storage.get(missing)


async def test_reads_do_not_stand_behind_writes(
    storage: LocalFsStorage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await storage.put("page", b"content")
    layer, go_on, stored = tmp_path / "layer", threading.Event(), list[bytes]()
    layer.write_bytes(b"layer")

    def hang(path: Path, content: Iterator[bytes], **options: Any) -> None:
        stored.append(b"".join(content))
        go_on.wait()

    with monkeypatch.context() as patch:
        patch.setattr(directory_storage, "replace_durably", hang)
        writes = [asyncio.create_task(storage.put_file(f"layers/{number}", layer)) for number in range(50)]
        try:
            async with asyncio.timeout(60):
                assert await storage.get("page") == b"content"
                assert await storage.list_keys("page") == ["page"]
            layer.write_bytes(b"changed")
        finally:
            go_on.set()
        await asyncio.gather(*writes)
    assert stored.count(b"changed") > 25, "files whose turn has not come are in memory"


@pytest.mark.parametrize("size", [0, (17 << 20) + 1])
async def test_a_file_is_stored_in_pieces(storage, tmp_path, monkeypatch, size):
    content, written_back = os.urandom(size), []
    (tmp_path / "layer").write_bytes(content)
    monkeypatch.setattr(Disk, "start_writeback", lambda _disk, _file, offset, count: written_back.append(offset + count))
    tracemalloc.start()
    try:
        await storage.put_file("layer", tmp_path / "layer")
        assert tracemalloc.get_traced_memory()[1] < 8 << 20
    finally:
        tracemalloc.stop()
    assert await storage.get("layer") == content
    assert written_back == list(range(4 << 20, size, 4 << 20))


async def test_a_failed_write_takes_no_room(storage, tmp_path, monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, "full")

    await storage.put("old", b"kept")
    monkeypatch.setattr(Disk, "pwritev", full)
    for write in (storage.put("old", b"x"), storage.put_new("new", b"x"), storage.get_file("old", tmp_path / "copy")):
        with pytest.raises((RemoteStorageError, OSError), match="full"):
            await write
    assert [path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()] == [b"kept"]


async def test_a_prefix_ends_with_its_last_object(storage, tmp_path):
    for key in ("a/b/c/one", "a/d/two"):
        await storage.put(key, b"x")
    await storage.delete(["a/b/c/one"])
    assert await storage.list_directories("a/") == ["d"]
    await storage.delete(["a/d/two", "never/was"])
    assert list((tmp_path / "bucket").iterdir()) == []


@pytest.mark.long
async def test_writes_and_lists_succeed_while_their_directory_comes_and_goes(storage, tmp_path):
    source = tmp_path / "source"
    source.write_bytes(b"whole")

    async def churn(key):
        for number in range(200):
            if number % 2:
                await storage.put_file(key, source)
            else:
                assert await storage.put_new(key, b"whole")
            assert await storage.get(key) == b"whole"
            await storage.delete([key])
            assert await storage.list_directories("a/b/") in ([], ["c"])

    await asyncio.gather(churn("a/b/c/one"), churn("a/b/c/two"))
    assert await storage.list_directories("") == []


async def test_an_object_below_another_one_is_an_error_and_no_lost_race(storage):
    await storage.put("a", b"x")
    with pytest.raises(RemoteStorageError, match="cannot store a/b"):
        await storage.put_new("a/b", b"y")


async def test_the_uploads_of_a_killed_process_are_removed_when_old(storage, tmp_path):
    await storage.put("a/layer", b"kept")
    directory = tmp_path / "bucket" / "a"
    for name in ("layer.01.___temp", "layer.02.___temp"):
        (directory / name).touch()
    for name in ("layer", "layer.01.___temp"):
        os.utime(directory / name, (0, 0))
    assert await storage.abort_abandoned_uploads(3600) == 1
    assert sorted(path.name for path in directory.iterdir()) == ["layer", "layer.02.___temp"]


async def test_keys_cannot_leave_the_directory(storage: LocalFsStorage) -> None:
    for key in ("../x", "/etc/passwd", "a/../../x", "."):
        with pytest.raises(RemoteStorageError, match="leaves the storage directory"):
            await storage.put(key, b"")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("{local_path=}", "not a TOML inline table"),
        ("7", "must be a table"),
        ("{local='x'}", "unknown key 'local'"),
        ("{bucket_name='b'}", "'bucket_region' is missing"),
        ("{bucket_region='r', bucket_name=''}", "'bucket_name' is missing"),
    ],
)
def test_wrong_configuration_is_named(text: str, expected: str) -> None:
    with pytest.raises(ConfigError, match=expected):
        open_remote_storage(parse_remote_storage_option(text))


async def test_a_storage_that_is_not_there_is_not_empty(storage: LocalFsStorage, tmp_path: Path) -> None:
    await storage.put("a/b/c", b"1")
    assert await storage.list_keys("a/b/") == ["a/b/c"] and await storage.list_keys("") == ["a/b/c"]
    assert await storage.list_keys("a/x/") == []
    (tmp_path / "bucket").rename(tmp_path / "away")
    for replaced in (False, True):
        if replaced:
            (tmp_path / "bucket").write_text("no directory")
        with pytest.raises(RemoteStorageError):
            await storage.list_keys("a/b/")
        with pytest.raises(RemoteStorageError):
            await storage.list_directories("a/")
        with pytest.raises(RemoteStorageError):
            await storage.get("a/b/c")
    (tmp_path / "bucket").unlink()
    (tmp_path / "away").rename(tmp_path / "bucket")
    assert await storage.get("a/b/c") == b"1"


async def test_abandoned_uploads_are_found_while_directories_are_deleted(tmp_path, monkeypatch):
    for name in ("a/deleted", "a/kept", "b/deleted"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / f"a/kept/object{directory_storage._STAGED}").touch()
    scandir = os.scandir

    def deleting_first(path):
        if Path(path).name == "deleted" and Path(path).exists():
            Path(path).rmdir()
        return scandir(path)

    monkeypatch.setattr(os, "scandir", deleting_first)
    assert await LocalFsStorage(tmp_path).abort_abandoned_uploads(-1) == 1
