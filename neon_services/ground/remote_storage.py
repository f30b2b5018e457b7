"""Object storage behind one small interface: S3 (boto3) or a directory (``local_path``).

Configuration is Neon's ``remote_storage`` table: ``{local_path="/srv/x"}`` or ``{bucket_name, bucket_region, prefix_in_bucket?,
endpoint?, concurrency_limit?, profile?}``. Credentials come from where boto3 looks for them (``AWS_SHARED_CREDENTIALS_FILE``,
``AWS_ACCESS_KEY_ID``), never from the table. Either may have ``encryption = {root_keys_file | root_keys_command, keys?}``,
where ``keys`` is the table of the storage with the data keys, if that is another one.
"""

import tomllib
from pathlib import Path
from typing import Any

from neon_services.ground.errors import ConfigError
from neon_services.ground.storage.directory import LocalFsStorage
from neon_services.ground.storage.encrypted import EncryptedStorage
from neon_services.ground.storage.interface import (
    ObjectDiffers,
    ObjectNotFound,
    RemoteStorage,
    RemoteStorageError,
    StoredObject,
)
from neon_services.ground.storage.keyring import Keyring
from neon_services.ground.storage.root_keys import RootKeys
from neon_services.ground.storage.s3 import S3Storage
from neon_services.ground.storage.threads import T, Threaded

__all__ = [
    "LocalFsStorage", "ObjectDiffers", "ObjectNotFound", "RemoteStorage", "RemoteStorageError", "S3Storage", "StoredObject",
    "T", "open_remote_storage", "open_store", "parse_remote_storage_option",
]  # fmt: skip


def parse_remote_storage_option(text: str) -> dict[str, Any]:
    """Read the TOML inline table of a command-line option such as ``{local_path='/srv/x'}``. Raises ConfigError."""
    try:
        return tomllib.loads(f"remote_storage = {text}")["remote_storage"]
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"--remote-storage: not a TOML inline table ({error}): {text!r}") from error


def open_remote_storage(table: dict[str, Any], roots: RootKeys | None = None) -> RemoteStorage:
    """Open the storage that a ``remote_storage`` table describes. Raises ConfigError naming a wrong or missing key.

    ``roots`` take the place of those that the table names.
    """
    store = open_store(table)
    if "encryption" not in table:
        store.refuse_encrypted_prefix()
        return store
    encryption = table["encryption"]
    sources = set(encryption) - {"keys"} if isinstance(encryption, dict) else set()
    if sources == {"root_keys_file"} and isinstance(encryption["root_keys_file"], str):
        roots = roots or RootKeys.from_file(Path(encryption["root_keys_file"]))
    elif sources == {"root_keys_command"} and isinstance(encryption["root_keys_command"], str):
        roots = roots or RootKeys.from_command(encryption["root_keys_command"])
    else:
        raise ConfigError("remote_storage: encryption must be a table with root_keys_file or root_keys_command, and maybe keys")
    return EncryptedStorage(store, Keyring(open_store(encryption["keys"]) if "keys" in encryption else store, roots))


def open_store(table: dict[str, Any]) -> Threaded:
    """The objects as they are stored, whether encrypted or not. Raises ConfigError."""
    if not isinstance(table, dict):
        raise ConfigError("remote_storage must be a table such as { local_path = '/srv/neon' }")
    known = {"local_path", "bucket_name", "bucket_region", "prefix_in_bucket", "endpoint", "concurrency_limit",
             "max_keys_per_list_response", "upload_storage_class", "timeout", "small_timeout", "profile",
             "encryption"}  # fmt: skip
    unknown = sorted(set(table) - known)
    if unknown:
        raise ConfigError(f"remote_storage: unknown key {unknown[0]!r}; known keys are {', '.join(sorted(known))}")
    if "local_path" in table:
        return LocalFsStorage(Path(table["local_path"]))
    for key in ("bucket_name", "bucket_region"):
        if not isinstance(table.get(key), str) or not table[key]:
            raise ConfigError(f"remote_storage: {key!r} is missing (or give local_path for a directory)")
    return S3Storage(
        bucket=table["bucket_name"],
        region=table["bucket_region"],
        prefix=table.get("prefix_in_bucket", ""),
        endpoint=table.get("endpoint"),
        concurrency=min(int(table.get("concurrency_limit", 16)), 100),
        profile=table.get("profile"),
        range_readers=0 if "concurrency_limit" in table else 64,
    )
