"""One process reaches two buckets with different keys, and refuses what would overwrite a cluster."""

import pytest

from neon_services.ground.errors import ConfigError
from neon_services.ground.remote_storage import LocalFsStorage, open_remote_storage
from neon_services.ground.storage.filling import Filling, refuse_incomplete, write_filling
from neon_services.mirror.main import main
from tests.harness.s3_store import running_store


async def test_a_profile_chooses_the_keys(tmp_path, monkeypatch):
    profiles = (f"[{name}]\naws_access_key_id = {name}-key\naws_secret_access_key = s\n" for name in ("default", "mirror"))
    (tmp_path / "credentials").write_text("".join(profiles))
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "credentials"))
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    with running_store() as store:
        table, sent = {"bucket_name": "b", "bucket_region": "r", "endpoint": store.url}, []
        storage = open_remote_storage(table | {"profile": "mirror"})
        storage._client.meta.events.register("before-send.s3.PutObject", lambda request, **_: sent.append(request.headers))
        await storage.put("a", b"content")
        await storage.close()
        (headers,) = sent
        assert b"mirror-key" in headers["Authorization"]
        with pytest.raises(ConfigError, match="no profile 'other'"):
            open_remote_storage(table | {"profile": "other"})


@pytest.mark.parametrize(
    ("command", "mirror", "more", "text"),
    [
        ("restore", "mirror", [], "nothing is overwritten"),
        ("restore", "mirror", ["--time=2026-12-30 09:00"], "not a time with a zone"),
        ("restore", "mirror", ["--time="], "not a time with a zone"),
        ("restore", "mirror", ["--mirror={local_path='mirror', encryption={root_keys_file='k'}}"], "as plain text"),
        ("restore", "mirror", ["--hosts-have-data"], "use new hosts"),
        ("run", "cluster", [], "has a cluster's objects"),
        ("run", "mirror", ["--retention=14s"], "an hour at least"),
    ],
)
def test_a_mistake_changes_nothing(tmp_path, monkeypatch, capsys, command, mirror, more, text):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "cluster/control/log").mkdir(parents=True)
    (tmp_path / "cluster/control/log/1.json").touch()
    places = {"mirror": mirror, "control": "cluster", "pages": "cluster/pageserver", "wal": "cluster/safekeeper"}
    assert main([command, *(f"--{name}={{local_path='{tmp_path / path}'}}" for name, path in places.items()), *more]) == 2
    assert text in capsys.readouterr().err
    assert [path.name for path in tmp_path.rglob("*") if path.is_file()] == ["1.json"]


async def test_no_cluster_starts_on_half_a_copy(tmp_path):
    storage = LocalFsStorage(tmp_path)
    await write_filling(storage, Filling("restore"))
    with pytest.raises(ConfigError, match="interrupted"):
        await refuse_incomplete(storage)
    await write_filling(storage, Filling("restore", complete=True))
    await refuse_incomplete(storage)
