"""The encrypting wrapper: its format, its keys, and what it refuses."""

import random
import sys

import pytest

from neon_services.ground.errors import ConfigError
from neon_services.ground.remote_storage import (
    LocalFsStorage,
    ObjectDiffers,
    ObjectNotFound,
    RemoteStorageError,
    open_remote_storage,
)
from neon_services.ground.storage import marker, root_keys
from neon_services.ground.storage.cipher import CHUNK_BYTES, STORED_BYTES, NotAuthentic
from neon_services.ground.storage.encrypted import EncryptedStorage
from neon_services.ground.storage.keyring import Keyring
from neon_services.ground.storage.root_keys import KeyUnavailable, RootKeys
from tests.harness.s3_store import slow_bucket

A, B = "a" * 32, "b" * 32
KEY = f"tenants/{A}/layer"
OLD, NEW = "11" * 32, "22" * 32
CONTENT = random.Random(1).randbytes(3 * CHUNK_BYTES + 5)


@pytest.fixture
def opened(tmp_path):
    def open_with(*roots):
        (tmp_path / "roots").write_text("\n".join(roots))
        encryption = {"encryption": {"root_keys_file": str(tmp_path / "roots")}} if roots else {}
        return open_remote_storage({"local_path": str(tmp_path / "bucket"), **encryption})

    return open_with


@pytest.mark.parametrize("size", [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, 2 * CHUNK_BYTES, len(CONTENT)])
async def test_every_range_is_as_without_encryption(opened, size):
    storage, content = opened(OLD), CONTENT[:size]
    await storage.put(KEY, content)
    edges = [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 2 * CHUNK_BYTES, size, size + 1, 9 * CHUNK_BYTES]
    for start in edges:
        for end in (*edges, None):
            assert await storage.get(KEY, start, end) == content[start:end], (start, end)
    assert [found.size for found in await storage.list_objects("tenants/")] == [size]


async def test_a_range_is_one_request_and_files_are_streamed(tmp_path):
    content = random.Random(2).randbytes(9 << 20)
    (tmp_path / "layer").write_bytes(content)
    async with slow_bucket(0) as (store, bucket):
        storage = EncryptedStorage(bucket, Keyring(bucket, RootKeys("test", lambda: OLD)))
        await storage.put_file(KEY, tmp_path / "layer")
        store.requests.clear()
        assert await storage.get(KEY, 5_000_000, 5_008_192) == content[5_000_000:5_008_192]
        assert store.requests == {"GetObject": 1}
        await storage.get_file(KEY, tmp_path / "copy")
        assert (tmp_path / "copy").read_bytes() == content
        assert not any(content[100:132] in stored for stored in store.objects.values())


@pytest.mark.parametrize(
    "damage",
    [
        lambda ours, other: ours[:100] + bytes([ours[100] ^ 1]) + ours[101:],
        lambda ours, other: ours[: 2 * STORED_BYTES],
        lambda ours, other: ours[: 2 * STORED_BYTES + 10],
        lambda ours, other: ours[:-1],
        lambda ours, other: b"",
        lambda ours, other: ours + ours[:STORED_BYTES],
        lambda ours, other: ours[STORED_BYTES : 2 * STORED_BYTES] + ours[:STORED_BYTES] + ours[2 * STORED_BYTES :],
        lambda ours, other: ours[:STORED_BYTES] + other[STORED_BYTES:],
        lambda ours, other: other,
        lambda ours, other: CONTENT,
    ],
    ids=["altered", "cut", "cut in a header", "short", "empty", "extended", "reordered", "mixed", "renamed", "plain"],
)
async def test_a_changed_object_is_refused_and_can_be_repaired(opened, tmp_path, damage):
    storage, path = opened(OLD), tmp_path / "bucket" / KEY
    for key in (KEY, f"{KEY}2"):
        await storage.put(key, CONTENT)
    path.write_bytes(damage(path.read_bytes(), path.with_name("layer2").read_bytes()))
    with pytest.raises(NotAuthentic, match=KEY):
        await storage.get(KEY)
    await storage.put_once(KEY, CONTENT)
    assert await storage.get(KEY) == CONTENT
    with pytest.raises(ObjectDiffers):
        await storage.put_once(KEY, b"another history")


async def test_a_wrong_or_missing_root_key_reads_and_writes_nothing(opened, tmp_path):
    await opened(OLD).put(KEY, CONTENT)
    before = sorted(tmp_path.glob("bucket/**/*"))
    for roots, text in (((NEW,), "wrong root key"), ((), "no root key is configured"), (("secret!",), "64 hexadecimal")):
        storage = opened(*roots)
        for call in (storage.get(KEY), storage.put(f"tenants/{B}/x", b""), storage.put_once(KEY, CONTENT)):
            with pytest.raises(RemoteStorageError, match=text) as raised:
                await call
            assert not any(root in str(raised.value) for root in (OLD, *roots))
    assert sorted(tmp_path.glob("bucket/**/*")) == before


async def test_a_plain_prefix_is_not_taken_for_a_corrupt_encrypted_one(opened):
    await opened().put(KEY, CONTENT)
    storage = opened(OLD)
    for call in (storage.get(KEY), storage.put_once(KEY, CONTENT), storage.delete([KEY])):
        with pytest.raises(RemoteStorageError, match="not encrypted"):
            await call
    assert await opened().get(KEY) == CONTENT


async def test_a_lost_marker_is_written_again(opened, tmp_path):
    await opened(OLD).put(KEY, CONTENT)
    (tmp_path / "bucket" / marker.KEY).unlink()
    await opened(OLD).put("control/x", b"")
    assert (tmp_path / "bucket" / marker.KEY).read_bytes() == marker.ENCRYPTED


async def test_destroying_a_key_makes_one_tenant_unreadable(opened):
    storage = opened(OLD)
    for key in (KEY, f"{A}/wal", f"{B}/wal", "control/x"):
        await storage.put(key, key.encode())
    await storage.destroy_key(A)
    for reader in (storage, opened(OLD)):
        for key in (KEY, f"{A}/wal"):
            with pytest.raises(KeyUnavailable, match="missing from the bucket"):
                await reader.get(key)
        assert [await reader.get(key) for key in (f"{B}/wal", "control/x")] == [f"{B}/wal".encode(), b"control/x"]
        with pytest.raises(ObjectNotFound):
            await reader.get(f"{B}/none")


@pytest.mark.parametrize("damage", ["deleted", "garbage"])
async def test_lost_keys_are_stored_again_by_a_process_that_has_read_them(opened, tmp_path, damage):
    await opened(OLD).put(KEY, CONTENT)
    keyring = opened(OLD).keyring
    assert await keyring.repair({"cluster", A, B}) == {B}
    for path in tmp_path.glob("bucket/keys/*/*"):
        path.unlink() if damage == "deleted" else path.write_bytes(b"x")
    assert await opened(OLD).keyring.repair({A}) == {A}
    assert await keyring.repair({"cluster", A}) == set()
    assert await opened(OLD).get(KEY) == CONTENT


async def test_a_rotation_needs_no_restart_and_ends_the_old_root_key(opened, monkeypatch):
    monkeypatch.setattr(root_keys, "CACHED_S", 0)
    running = opened(OLD)
    await running.put(KEY, CONTENT)
    with pytest.raises(KeyUnavailable, match="wrong root key"):
        await opened(NEW).keyring.rewrap(retire=True)
    assert await opened(NEW, OLD).keyring.rewrap() == 2
    await running.put(f"{B}/wal", b"meanwhile")
    assert await opened(NEW).keyring.rewrap(retire=True) == 3
    assert [await opened(NEW).get(key) for key in (KEY, f"{B}/wal")] == [CONTENT, b"meanwhile"]
    with pytest.raises(KeyUnavailable, match="wrong root key"):
        await opened(OLD).keyring.check()


async def test_root_keys_from_a_command():
    assert list((await RootKeys.from_command(f"echo {OLD}").get()).values()) == [bytes.fromhex(OLD)]
    failing = f"{sys.executable} -c 'import sys; print(2 * chr(115)); sys.exit(chr(110) + chr(111))'"
    with pytest.raises(KeyUnavailable, match=r"status 1: no$"):
        await RootKeys.from_command(failing).get()


@pytest.mark.parametrize("encryption", [True, {}, {"root_keys_file": 1}, {"root_keys_file": "a", "root_keys_command": "b"}])
def test_a_wrong_table_is_refused(tmp_path, encryption):
    with pytest.raises(ConfigError, match="root_keys_file or root_keys_command"):
        open_remote_storage({"local_path": str(tmp_path), "encryption": encryption})


async def test_a_write_that_ends_after_the_prefix_became_read_only_is_not_reported_as_done(opened, tmp_path, monkeypatch):
    monkeypatch.setattr(marker, "LOOK_LASTS_S", 0)
    storage = opened()
    await storage.put("control/a", b"before")

    def slow():
        (tmp_path / "bucket" / marker.KEY).write_bytes(marker.MIGRATED)
        yield b"late"

    for call in (storage.put_stream("control/b", slow()), storage.put("control/c", b""), storage.delete(["control/a"])):
        with pytest.raises(RemoteStorageError, match="read-only"):
            await call
    assert await storage.get("control/a") == b"before"
    assert "control/c" not in await LocalFsStorage(tmp_path / "bucket").list_keys("")
