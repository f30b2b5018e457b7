"""S3Storage with a private CA, temporary credentials, throttling and abandoned uploads."""

import asyncio
import json
import shlex
import time
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import pytest

from neon_services.ground import s3_credentials
from neon_services.ground.remote_storage import RemoteStorageError, S3Storage
from neon_services.local.certificates import Authority
from tests.harness.s3_store import ENVIRONMENT, Upload, running_store, slow_bucket
from tests.harness.waiting import eventually


@pytest.fixture(autouse=True)
def environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name, value in ENVIRONMENT.items():
        monkeypatch.setenv(name, value)
    for name in ("AWS_CA_BUNDLE", "REQUESTS_CA_BUNDLE", "SSL_CERT_FILE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "none"))


@pytest.mark.long
@pytest.mark.parametrize("variable", ["AWS_CA_BUNDLE", "SSL_CERT_FILE"], ids=["named", "among the system's"])
async def test_a_private_ca(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variable: str) -> None:
    monkeypatch.setattr("botocore.endpoint.time", SimpleNamespace(sleep=lambda _: None, time=time.time))
    authority = Authority(tmp_path)
    authority.install(tmp_path)
    with running_store((tmp_path / "server.crt", tmp_path / "server.key")) as store:
        distrusting = S3Storage(bucket="b", region="r", endpoint=store.url)
        with pytest.raises(RemoteStorageError, match="CERTIFICATE_VERIFY_FAILED"):
            await distrusting.put("object", b"content")
        monkeypatch.setenv(variable, str(authority.ca_file))
        storage = S3Storage(bucket="b", region="r", endpoint=store.url)
        await storage.put("object", b"content")
        assert store.objects == {"/b/object": b"content"}
        await asyncio.gather(storage.close(), distrusting.close())


def use_credentials_file(monkeypatch: pytest.MonkeyPatch, path: Path, lines: str) -> None:
    path.write_text(f"[default]\n{lines}\n")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(path))
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")


async def test_temporary_credentials_are_refreshed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    issued, clock = tmp_path / "issued.json", SimpleNamespace(s=1e9)
    monkeypatch.setattr(s3_credentials, "time", SimpleNamespace(time=lambda: clock.s))
    use_credentials_file(monkeypatch, tmp_path / "credentials", f"credential_process = cat {shlex.quote(str(issued))}")
    with running_store() as store:
        store.latency_s = 0.005

        def issue(name: str) -> None:
            expiry = datetime.fromtimestamp(clock.s + 900, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
            keys = {"AccessKeyId": name, "SecretAccessKey": "secret", "SessionToken": f"token-{name}", "Expiration": expiry}
            issued.write_text(json.dumps({"Version": 1, **keys}))
            store.sessions = {name: f"token-{name}"}

        storage = S3Storage(bucket="b", region="r", endpoint=store.url)  # a service starts although the program fails
        with pytest.raises(RemoteStorageError, match=r"credential_process ended with status 1: .*issued\.json"):
            await storage.put("object", b"0")
        issue("first")
        await storage.put("object", b"1")
        clock.s += 301
        issue("second")
        await storage.put("object", b"2")
        issued.write_text('{"SecretAccessKey": "never shown"}')
        clock.s += 890
        await storage.put("object", b"3")  # they are valid for another 10 s
        clock.s += 11
        with pytest.raises(RemoteStorageError, match="must print a JSON object") as raised:
            await storage.put("object", b"4")
        assert "never shown" not in str(raised.value) and store.objects == {"/b/object": b"3"}
        await storage.close()


def test_a_credential_process_that_hangs_is_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(s3_credentials, "TIMEOUT_S", 0.05)
    with pytest.raises(s3_credentials.NoCredentials, match="did not end"):
        s3_credentials.run_credential_process("sleep 60")


async def test_one_key_is_rewritten_on_a_store_that_takes_one_write_a_second(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"third")
    async with slow_bucket() as (store, storage):
        store.write_interval_s = 1.0
        await storage.put("key", b"first")
        assert not await storage.put_new("key", b"second")
        await storage.put_file("key", tmp_path / "file")
        assert store.objects == {"/b/ours/key": b"third"} and store.throttled


async def test_a_store_that_always_throttles_gives_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("botocore.endpoint.time", SimpleNamespace(sleep=lambda _: None, time=time.time))
    async with slow_bucket() as (store, storage):
        store.write_interval_s = 3600.0
        await storage.put("key", b"first")
        with pytest.raises(RemoteStorageError, match="TooManyRequests"):
            await storage.put("key", b"second")


async def test_stalled_deletions_take_no_thread_from_uploads() -> None:
    async with slow_bucket() as (store, storage):
        store.stalled = {"DeleteObjects"}
        deletions = asyncio.gather(*(storage.delete([str(number)]) for number in range(20)))
        await eventually(lambda: store.requests["DeleteObjects"], "the deletions")
        async with asyncio.timeout(10):
            await storage.put("key", b"content")
        assert await storage.get("key") == b"content"
        store.resume()
        await deletions


async def test_only_old_uploads_below_the_prefix_are_aborted() -> None:
    async with slow_bucket() as (store, storage):
        old = time.time() - 7200
        store.uploads = {"old": Upload("/b/ours/a", old), "new": Upload("/b/ours/a"), "theirs": Upload("/b/ours2/a", old)}
        assert await storage.abort_abandoned_uploads(3600) == 1
        assert set(store.uploads) == {"new", "theirs"}


async def test_an_absent_key_is_deleted_also_where_the_store_calls_that_an_error() -> None:
    async with slow_bucket() as (store, storage):
        store.reports_absent = True
        await storage.put("present", b"")
        await storage.delete(["absent", "present"])
        assert store.objects == {}
