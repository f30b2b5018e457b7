"""A directory as object storage."""

import errno
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from neon_services.ground.durable import create_durably, replace_durably
from neon_services.ground.storage.interface import ObjectNotFound, RemoteStorageError, StoredObject
from neon_services.ground.storage.threads import Threaded

_COPIED_BYTES = 1 << 20
_STAGED = ".___temp"
_DIRECTORY_ATTEMPTS = 20


def _create_with_directories(path: Path) -> None:
    """Create an empty file. Until it exists, a deletion in any process may remove its directories again."""
    for attempts_left in reversed(range(_DIRECTORY_ATTEMPTS)):
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.touch()
            return
        except (FileNotFoundError, FileExistsError) as error:
            if not attempts_left:  # no FileExistsError, which put_new takes for an existing object
                raise OSError(f"cannot create directory {path.parent}: {error.strerror}") from error


class LocalFsStorage(Threaded):
    """Objects as files below one directory."""

    def __init__(self, root: Path, concurrency: int = 8) -> None:
        super().__init__(concurrency)
        self._root = root.resolve()
        self._root.mkdir(parents=True, exist_ok=True)

    def _path(self, key: str) -> Path:
        path = (self._root / key).resolve()
        if not path.is_relative_to(self._root) or path == self._root:
            raise RemoteStorageError(f"object key {key!r} leaves the storage directory")
        return path

    def _check_root(self) -> None:
        """Raise RemoteStorageError if the directory is missing, which must not pass for an empty storage."""
        if not self._root.is_dir():
            raise RemoteStorageError(f"the storage directory {self._root} does not exist")

    async def put(self, key: str, content: bytes, *, metadata: dict[str, str] | None = None) -> None:
        await self._write(self._store, key, content, replace_durably)

    async def put_new(self, key: str, content: bytes, *, metadata: dict[str, str] | None = None) -> bool:
        try:
            await self._write(self._store, key, content, create_durably)
        except FileExistsError:
            return False
        return True

    def _store(self, key: str, content: bytes | Iterator[bytes], write: Callable[..., None]) -> None:
        path, suffix = self._path(key), f".{os.urandom(4).hex()}{_STAGED}"
        try:
            _create_with_directories(path.with_name(path.name + suffix))
            write(path, content, staged_suffix=suffix)
        except FileExistsError:
            raise
        except OSError as error:
            raise RemoteStorageError(f"cannot store {key}: {error}") from error

    async def put_file(self, key: str, path: Path) -> None:
        def copy() -> None:
            with path.open("rb") as file:
                self._store(key, iter(lambda: file.read(_COPIED_BYTES), b""), replace_durably)

        await self._write(copy)

    async def put_stream(self, key: str, chunks: Iterator[bytes], size_hint: int = 0) -> None:
        await self._write(self._store, key, chunks, replace_durably)

    def _load(self, key: str, start: int = 0, end: int | None = None) -> bytes:
        try:
            with self._path(key).open("rb") as file:
                file.seek(start)
                return file.read() if end is None else file.read(max(0, end - start))
        except FileNotFoundError:
            self._check_root()
            raise ObjectNotFound(f"object {key} does not exist") from None
        except OSError as error:
            raise RemoteStorageError(f"cannot read {key}: {error}") from error

    async def list_objects(self, prefix: str) -> list[StoredObject]:
        def walk() -> list[StoredObject]:
            self._check_root()
            base = prefix.rpartition("/")[0]
            start = self._path(base) if base else self._root
            found = []
            for directory, _, names in os.walk(start, onerror=unreadable):
                parent = "".join(f"{part}/" for part in Path(directory).relative_to(self._root).parts)
                for name in names:
                    if (key := parent + name).startswith(prefix) and not key.endswith(_STAGED):
                        try:
                            status = os.stat(f"{directory}/{name}")  # noqa: PTH116 - a Path takes longer than the call
                        except OSError as error:
                            unreadable(error)
                        else:
                            found.append(StoredObject(key, status.st_size, status.st_mtime))
            return sorted(found, key=lambda listed: listed.key)

        def unreadable(error: OSError) -> None:
            if not isinstance(error, FileNotFoundError):  # nothing below this prefix, or just deleted
                raise RemoteStorageError(f"cannot list {prefix}: {error}") from error

        return await self._read(walk)

    async def list_directories(self, prefix: str) -> list[str]:
        def scan() -> list[str]:
            self._check_root()
            directory = self._path(prefix.rstrip("/")) if prefix.strip("/") else self._root
            try:
                return sorted(p.name for p in directory.iterdir() if p.is_dir())
            except (FileNotFoundError, NotADirectoryError):
                return []
            except OSError as error:
                raise RemoteStorageError(f"cannot list {prefix}: {error}") from error

        return await self._read(scan)

    async def delete(self, keys: list[str]) -> None:
        def remove() -> None:
            for key in keys:
                try:
                    path = self._path(key)
                    path.unlink(missing_ok=True)
                    self._remove_empty(path.parent)
                except OSError as error:
                    raise RemoteStorageError(f"cannot delete {key}: {error}") from error

        await self._delete(remove)

    def _remove_empty(self, directory: Path) -> None:
        """Remove a directory and its parents while they are empty, because in S3 a prefix ends with its last object."""
        while directory != self._root:
            try:
                directory.rmdir()
            except OSError as error:
                if error.errno in (errno.ENOTEMPTY, errno.EEXIST, errno.EBUSY, errno.EACCES, errno.EPERM):
                    return  # in use, a mount point, or the operator's
                if error.errno != errno.ENOENT:
                    raise
            directory = directory.parent

    async def abort_abandoned_uploads(self, older_than_s: float) -> int:
        def remove() -> int:
            removed = 0
            walk = os.walk(self._root)  # unlike rglob, it passes a directory that a deletion has just removed
            for path in (Path(directory, name) for directory, _, names in walk for name in names if name.endswith(_STAGED)):
                try:
                    if time.time() - path.stat().st_mtime > older_than_s:
                        path.unlink()
                        removed += 1
                except FileNotFoundError:
                    continue  # the upload has ended, or another pageserver was faster
                except OSError as error:
                    raise RemoteStorageError(f"cannot delete {path}: {error}") from error
            return removed

        return await self._delete(remove)

    async def check_cluster(self) -> None:
        """Do nothing, because a cluster in a local directory is never recovered on other hosts."""
