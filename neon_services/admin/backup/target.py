"""Where backups go: a directory or a bucket, with blocking calls."""

import asyncio
import itertools
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from neon_services.admin.backup.catalog import CATALOG, Catalog
from neon_services.ground.errors import ConfigError
from neon_services.ground.remote_storage import LocalFsStorage, ObjectNotFound, RemoteStorage, S3Storage

_RANGE_BYTES = 32 << 20


@dataclass(frozen=True)
class Target:
    location: str  #: a directory, or ``s3://BUCKET/PREFIX``
    s3_endpoint: str | None = None
    s3_region: str = "us-east-1"

    def check(self) -> None:
        """Raise ConfigError unless the target is an existing directory or a well-formed S3 location."""
        scheme, separator, rest = self.location.partition("://")
        if separator:
            if scheme != "s3" or not rest.partition("/")[0]:
                raise ConfigError(f"the target {self.location!r} is neither a directory nor s3://BUCKET/PREFIX")
            if self.s3_endpoint and not self.s3_endpoint.startswith(("http://", "https://")):
                raise ConfigError(f"--s3-endpoint {self.s3_endpoint!r} must begin with https:// or http://")
        elif self.s3_endpoint:
            raise ConfigError("--s3-endpoint needs a target like s3://BUCKET/PREFIX")
        elif not self.location or not Path(self.location).is_dir():  # it may be on a file system that is not mounted
            raise ConfigError(f"the target {self.location!r} is not a directory: create it first")

    def open(self, *path: str) -> "Folder":
        where = "/".join((self.location.rstrip("/"), *path))
        if not where.startswith("s3://"):
            return Folder(str(Path(where or "/").resolve()), LocalFsStorage(Path(where or "/")))
        bucket, _, prefix = where.removeprefix("s3://").partition("/")
        return Folder(where, S3Storage(bucket=bucket, region=self.s3_region, prefix=prefix, endpoint=self.s3_endpoint))


class Folder:
    """A part of a target. Every call may raise RemoteStorageError."""

    def __init__(self, location: str, storage: RemoteStorage) -> None:
        self.location = location
        self._storage = storage

    def catalog(self, prefix: str = "") -> Catalog:
        """Read a branch's catalog, which is empty if there is none. Raises CorruptionError."""
        try:
            return Catalog.parse(asyncio.run(self._storage.get(prefix + CATALOG)), f"{self.location}/{prefix}{CATALOG}")
        except ObjectNotFound:
            return Catalog()

    def put(self, key: str, content: bytes) -> None:
        asyncio.run(self._storage.put(key, content))

    def put_stream(self, key: str, chunks: Iterator[bytes], size_hint: int) -> int:
        """Upload the chunks as one object, and return the number of bytes sent."""
        sent = 0

        def counted(chunk: bytes) -> bytes:
            nonlocal sent
            sent += len(chunk)
            return chunk

        asyncio.run(self._storage.put_stream(key, map(counted, chunks), size_hint))
        return sent

    def download(self, key: str, path: Path) -> None:
        """Download an object into a new file. Raises ObjectNotFound."""
        for start in itertools.count(0, _RANGE_BYTES):
            content = asyncio.run(self._storage.get(key, start, start + _RANGE_BYTES))
            with path.open("ab") as file:
                file.write(content)
            if len(content) < _RANGE_BYTES:
                return

    def list_keys(self, prefix: str) -> list[str]:
        return list(self.sizes(prefix))

    def sizes(self, prefix: str) -> dict[str, int]:
        return {found.key: found.size for found in asyncio.run(self._storage.list_objects(prefix))}

    def list_directories(self, prefix: str) -> list[str]:
        return asyncio.run(self._storage.list_directories(prefix))

    def delete(self, keys: list[str]) -> None:
        asyncio.run(self._storage.delete(keys))

    def abort_uploads(self) -> None:
        """Remove what a killed run has left of unfinished objects."""
        asyncio.run(self._storage.abort_abandoned_uploads(0))
