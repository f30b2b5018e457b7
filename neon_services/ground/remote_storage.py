"""Object storage behind one small interface: S3 (boto3) or a directory (``local_path``).

Configuration is Neon's ``remote_storage`` table: ``{local_path="/srv/x"}`` or ``{bucket_name, bucket_region, prefix_in_bucket?,
endpoint?, concurrency_limit?}``. Credentials come from where boto3 looks for them (``AWS_SHARED_CREDENTIALS_FILE``,
``AWS_ACCESS_KEY_ID``), never from the table. Keys are ``/``-separated paths relative to the prefix. The store's certificate is
checked against ``AWS_CA_BUNDLE``, or else against the system's CAs.

Invariants: an object is visible under its key either whole or not at all. What is stored by ``put_once`` never changes.
Whatever goes wrong in a library beneath is a RemoteStorageError to whoever calls. However many objects are to be stored, reads
do not stand behind them, and neither waits for deletions. What is left of a cluster that was recovered on other hosts changes
nothing in its bucket (``cluster_epoch.py``).
"""

import asyncio
import base64
import errno
import hashlib
import os
import random
import ssl
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from email.utils import parsedate_to_datetime
from pathlib import Path
from typing import Any, TypeVar

import tomli

from neon_services.ground.cluster_epoch import ClusterEpoch, in_daemon_thread
from neon_services.ground.durable import create_durably, replace_durably
from neon_services.ground.errors import ClusterTakenOver, ConfigError, NeonError

T = TypeVar("T")

_COPIED_BYTES = 1 << 20
_STAGED = ".___temp"
_DIRECTORY_ATTEMPTS = 20
_ABSENT = ("NoSuchKey", "404", "NotFound")
#: R2 takes one write a second to a key, and answers 429 to others.
_THROTTLED_WAIT_S, _THROTTLED_ATTEMPTS = 1.0, 6


class ObjectNotFound(NeonError):
    """There is no object under this key."""


class RemoteStorageError(NeonError):
    """The object store answered with an error or not at all; the operation may be tried again."""


class ObjectDiffers(NeonError):
    """Another object is under this key, and it must not be replaced."""


@dataclass(frozen=True, slots=True, order=True)
class StoredObject:
    """What a list says about one object."""

    key: str
    size: int
    modified_s: float  #: when it was stored last, in seconds since 1970 by the store's clock


class RemoteStorage(ABC):
    """Asynchronous access to objects. Every call may raise RemoteStorageError."""

    @abstractmethod
    async def put(self, key: str, content: bytes, *, metadata: dict[str, str] | None = None) -> None:
        """Store an object; replaces an existing one atomically. A directory keeps no metadata."""

    @abstractmethod
    async def put_new(self, key: str, content: bytes, *, metadata: dict[str, str] | None = None) -> bool:
        """Store an object unless there is one under its key; whether it was stored."""

    async def put_once(self, key: str, content: bytes, *, metadata: dict[str, str] | None = None) -> None:
        """Store an object that nobody may ever change. Raises ObjectDiffers when there is another one.

        The same bytes again are fine, and an object that breaks off is completed.
        """
        try:
            found = await self.get(key)  # first of all, for there are stores that overlook the condition of put_new
        except ObjectNotFound:
            if await self.put_new(key, content, metadata=metadata):
                return
            found = await self.get(key)  # somebody else was faster
        if not content.startswith(found):
            raise ObjectDiffers(
                f"object {key} holds {len(found)} other bytes than the {len(content)} to be stored there, and is not "
                "overwritten. Two histories conflict (split brain): find out which of them is right, and move the other "
                "object away"
            )
        if found != content:
            await self.put(key, content, metadata=metadata)

    @abstractmethod
    async def put_file(self, key: str, path: Path) -> None:
        """Store the content of a local file."""

    @abstractmethod
    async def get(self, key: str, start: int = 0, end: int | None = None) -> bytes:
        """The bytes ``[start, end)`` of an object, fewer when it ends before. Raises ObjectNotFound."""

    @abstractmethod
    async def get_file(self, key: str, path: Path) -> None:
        """Download an object into a local file, synced to disk. Raises ObjectNotFound."""

    @abstractmethod
    async def list_objects(self, prefix: str) -> list[StoredObject]:
        """All objects whose keys start with the prefix, in the order of their keys."""

    async def list_keys(self, prefix: str) -> list[str]:
        """The keys of these objects."""
        return [found.key for found in await self.list_objects(prefix)]

    @abstractmethod
    async def list_directories(self, prefix: str) -> list[str]:
        """The distinct next path components below ``prefix`` (which ends in ``/`` or is empty), sorted."""

    @abstractmethod
    async def delete(self, keys: list[str]) -> None:
        """Delete objects; absent ones are no error."""

    async def abort_abandoned_uploads(self, older_than_s: float) -> int:
        """Abort multipart uploads that began so long ago, whose parts are billed but not listed; how many there were."""
        return 0

    @abstractmethod
    async def check_cluster(self) -> None:
        """Raise ClusterTakenOver when another cluster has taken this storage over."""

    @abstractmethod
    async def close(self) -> None:
        """Release threads and connections."""

    @property
    def busy(self) -> bool:
        """Whether a call runs on although nobody may wait for it any more; it cannot be interrupted."""
        return False


class _Threaded(RemoteStorage):
    def __init__(self, concurrency: int) -> None:
        writers = max(1, concurrency // 2)
        self._readers = ThreadPoolExecutor(max(1, concurrency - writers), thread_name_prefix="remote-storage-reads")
        self._writers = ThreadPoolExecutor(writers, thread_name_prefix="remote-storage-writes")
        self._deleters = ThreadPoolExecutor(max(1, writers // 2), thread_name_prefix="remote-storage-deletions")
        self._calls: set[Future[Any]] = set()

    def _start(self, threads: ThreadPoolExecutor, call: Callable[..., T], *arguments: Any) -> Future[T]:
        running = threads.submit(call, *arguments)
        self._calls.add(running)
        running.add_done_callback(self._calls.discard)
        return running

    # No variable for the future: it keeps an error, which keeps this frame and those of the callers, with all the bytes that
    # they want to store, until the garbage collector finds the circle.

    async def _read(self, call: Callable[..., T], *arguments: Any) -> T:
        return await asyncio.wrap_future(self._start(self._readers, call, *arguments))

    async def _write(self, call: Callable[..., T], *arguments: Any) -> T:
        return await asyncio.wrap_future(self._start(self._writers, call, *arguments))

    async def _delete(self, call: Callable[..., T], *arguments: Any) -> T:
        return await asyncio.wrap_future(self._start(self._deleters, call, *arguments))

    @property
    def busy(self) -> bool:
        return any(call.running() for call in tuple(self._calls))

    async def close(self) -> None:
        for threads in (self._readers, self._writers, self._deleters):
            threads.shutdown(wait=False, cancel_futures=True)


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


class LocalFsStorage(_Threaded):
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
        """A storage that is not there is no empty storage."""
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

    async def get(self, key: str, start: int = 0, end: int | None = None) -> bytes:
        def load() -> bytes:
            try:
                with self._path(key).open("rb") as file:
                    file.seek(start)
                    return file.read() if end is None else file.read(max(0, end - start))
            except FileNotFoundError:
                self._check_root()
                raise ObjectNotFound(f"object {key} does not exist") from None
            except OSError as error:
                raise RemoteStorageError(f"cannot read {key}: {error}") from error

        return await self._read(load)

    async def get_file(self, key: str, path: Path) -> None:
        content = await self.get(key)
        await self._read(lambda: replace_durably(path, content, staged_suffix=".temp_download"))

    async def list_objects(self, prefix: str) -> list[StoredObject]:
        def walk() -> list[StoredObject]:
            self._check_root()
            base = prefix.rpartition("/")[0]
            start = self._path(base) if base else self._root
            found = []
            for directory, _, names in os.walk(start, onerror=unreadable):
                relative = Path(directory).relative_to(self._root)
                for key in (str(relative / name) for name in names):
                    if key.startswith(prefix) and not key.endswith(_STAGED):
                        try:
                            status = (self._root / key).stat()
                        except OSError as error:
                            unreadable(error)
                        else:
                            found.append(StoredObject(key, status.st_size, status.st_mtime))
            return sorted(found)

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
        """As in S3, a prefix ends with its last object."""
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
        """A directory is never taken over."""


class S3Storage(_Threaded):
    """Objects in an S3 bucket, by boto3."""

    def __init__(
        self,
        *,
        bucket: str,
        region: str,
        prefix: str = "",
        endpoint: str | None = None,
        concurrency: int = 16,
    ) -> None:
        super().__init__(concurrency)
        import boto3
        import botocore.session
        from botocore.config import Config

        from neon_services.ground.s3_credentials import ProcessProvider

        session = botocore.session.get_session()
        if command := session.get_scoped_config().get("credential_process"):
            session.get_component("credential_provider").insert_before("custom-process", ProcessProvider(command))
        # left to itself botocore trusts a list of its own, which lacks the CAs that were installed on this host
        chosen_ca = session.get_config_variable("ca_bundle") or os.environ.get("REQUESTS_CA_BUNDLE")

        self._bucket = bucket
        self._prefix = prefix.strip("/") + "/" if prefix.strip("/") else ""
        self._cluster = ClusterEpoch(self._read_epoch)
        self._client = boto3.Session(botocore_session=session).client(
            "s3",
            region_name=region,
            endpoint_url=endpoint,
            verify=chosen_ca or ssl.get_default_verify_paths().cafile,
            config=Config(
                max_pool_connections=concurrency + max(1, concurrency // 4),
                retries={"max_attempts": 3, "mode": "standard"},
                connect_timeout=5,
                read_timeout=30,
                request_checksum_calculation="when_required",
                response_checksum_validation="when_required",
                s3={"addressing_style": "path"} if endpoint else {},
            ),
        )
        self._client.meta.events.register("before-send.s3", self._before_attempt)
        self._client.meta.events.register("before-call.s3.DeleteObjects", _add_content_md5)
        self._client.meta.events.register_first("needs-retry.s3", _wait_when_throttled)

    async def _call(self, what: str, call: Callable[[], T], *, writes: bool = False) -> T:
        return await (self._write if writes else self._read)(self._guarded, what, call)

    def _guarded(self, what: str, call: Callable[[], T]) -> T:
        try:
            return call()
        except (RemoteStorageError, ObjectNotFound, ClusterTakenOver):
            raise
        except Exception as error:  # boto3, botocore, s3transfer and urllib3 have each their own families
            if _error_code(error) in _ABSENT:
                raise ObjectNotFound(f"object {what} does not exist in bucket {self._bucket}") from error
            raise RemoteStorageError(f"S3 {what} in bucket {self._bucket}: {error}") from error

    def _before_attempt(self, request: Any, **_: Any) -> None:
        """botocore calls this before it sends a request, also one that it sends again."""
        if request.method not in ("GET", "HEAD"):
            self._cluster.before_write()

    def _read_epoch(self, key: str) -> int:
        try:
            return self._guarded(key, lambda: int(self._client.get_object(Bucket=self._bucket, Key=key)["Body"].read()))
        except ObjectNotFound:
            return 1

    async def check_cluster(self) -> None:
        await in_daemon_thread(self._cluster.look)

    async def put(self, key: str, content: bytes, *, metadata: dict[str, str] | None = None) -> None:
        extra = {"Metadata": metadata} if metadata else {}
        await self._call(
            key,
            lambda: self._client.put_object(Bucket=self._bucket, Key=self._prefix + key, Body=content, **extra),
            writes=True,
        )

    async def put_new(self, key: str, content: bytes, *, metadata: dict[str, str] | None = None) -> bool:
        extra = {"Metadata": metadata} if metadata else {}

        def store() -> bool:
            try:
                self._client.put_object(Bucket=self._bucket, Key=self._prefix + key, Body=content, IfNoneMatch="*", **extra)
            except Exception as error:
                if _error_code(error) in ("PreconditionFailed", "412"):
                    return False
                if _error_code(error) not in ("NotImplemented", "501"):
                    raise
                self._client.put_object(Bucket=self._bucket, Key=self._prefix + key, Body=content, **extra)
            return True

        return await self._call(key, store, writes=True)

    async def put_file(self, key: str, path: Path) -> None:
        await self._call(key, lambda: self._client.upload_file(str(path), self._bucket, self._prefix + key), writes=True)

    async def get(self, key: str, start: int = 0, end: int | None = None) -> bytes:
        def load() -> bytes:
            extra = {} if start == 0 and end is None else {"Range": f"bytes={start}-{'' if end is None else end - 1}"}
            try:
                return self._client.get_object(Bucket=self._bucket, Key=self._prefix + key, **extra)["Body"].read()
            except Exception as error:
                if _error_code(error) in ("InvalidRange", "416"):
                    return b""  # the object ends before the range
                raise

        return b"" if end is not None and end <= start else await self._call(key, load)

    async def get_file(self, key: str, path: Path) -> None:
        content = await self.get(key)
        await self._read(lambda: replace_durably(path, content, staged_suffix=".temp_download"))

    async def list_objects(self, prefix: str) -> list[StoredObject]:
        def load() -> list[StoredObject]:
            found: list[StoredObject] = []
            for page in self._client.get_paginator("list_objects_v2").paginate(
                Bucket=self._bucket, Prefix=self._prefix + prefix
            ):
                for item in page.get("Contents", ()):
                    key = item["Key"].removeprefix(self._prefix)
                    found.append(StoredObject(key, item["Size"], item["LastModified"].timestamp()))
            return sorted(found)

        return await self._call(prefix, load)

    async def list_directories(self, prefix: str) -> list[str]:
        def load() -> list[str]:
            names: list[str] = []
            paginator = self._client.get_paginator("list_objects_v2")
            for page in paginator.paginate(Bucket=self._bucket, Prefix=self._prefix + prefix, Delimiter="/"):
                full = (item["Prefix"] for item in page.get("CommonPrefixes", ()))
                names += [name.removeprefix(self._prefix + prefix).strip("/") for name in full]
            return sorted(names)

        return await self._call(prefix, load)

    async def delete(self, keys: list[str]) -> None:
        for first in range(0, len(keys), 1000):
            objects = [{"Key": self._prefix + key} for key in keys[first : first + 1000]]

            def remove(objects: list[dict[str, str]] = objects) -> None:
                answer = self._client.delete_objects(Bucket=self._bucket, Delete={"Objects": objects, "Quiet": True})
                if answer.get("Errors"):
                    raise RemoteStorageError(f"S3 delete in bucket {self._bucket}: {answer['Errors'][0]}")

            await self._delete(self._guarded, "delete", remove)

    async def abort_abandoned_uploads(self, older_than_s: float) -> int:
        def abort() -> int:
            aborted = 0
            for page in self._client.get_paginator("list_multipart_uploads").paginate(Bucket=self._bucket, Prefix=self._prefix):
                now = parsedate_to_datetime(page["ResponseMetadata"]["HTTPHeaders"]["date"])  # this host's clock may be wrong
                for upload in page.get("Uploads", ()):
                    # one of unknown age may still be under way
                    if "Initiated" in upload and (now - upload["Initiated"]).total_seconds() > older_than_s:
                        try:
                            self._client.abort_multipart_upload(
                                Bucket=self._bucket, Key=upload["Key"], UploadId=upload["UploadId"]
                            )
                            aborted += 1
                        except self._client.exceptions.NoSuchUpload:
                            continue  # another pageserver was faster
            return aborted

        return await self._delete(self._guarded, "multipart uploads", abort)


def _wait_when_throttled(response: Any, attempts: int, **_: Any) -> float | None:
    """Seconds until the next attempt after a 429, which botocore does not retry; None leaves the decision to botocore."""
    if response is not None and response[0].status_code == 429 and attempts < _THROTTLED_ATTEMPTS:
        return _THROTTLED_WAIT_S * random.uniform(1, 1.5)  # several writers of one key must not meet again
    return None


def _add_content_md5(params: dict[str, Any], **_: Any) -> None:
    """In place of botocore's CRC32: some stores know no such checksum, and R2 refuses two at once."""
    params["context"]["checksum"] = {}
    params["headers"]["Content-MD5"] = base64.b64encode(hashlib.md5(params["body"], usedforsecurity=False).digest()).decode()


def _error_code(error: Exception) -> str:
    """S3's code for the answer behind an error of botocore; empty when there was none."""
    return str((getattr(error, "response", None) or {}).get("Error", {}).get("Code", ""))


def parse_remote_storage_option(text: str) -> dict[str, Any]:
    """Read the TOML inline table of a command-line option such as ``{local_path='/srv/x'}``. Raises ConfigError."""
    try:
        return tomli.loads(f"remote_storage = {text}")["remote_storage"]
    except tomli.TOMLDecodeError as error:
        raise ConfigError(f"--remote-storage: not a TOML inline table ({error}): {text!r}") from error


def open_remote_storage(table: dict[str, Any]) -> RemoteStorage:
    """Open the storage that a ``remote_storage`` table describes. Raises ConfigError naming a wrong or missing key."""
    if not isinstance(table, dict):
        raise ConfigError("remote_storage must be a table such as { local_path = '/srv/neon' }")
    known = {"local_path", "bucket_name", "bucket_region", "prefix_in_bucket", "endpoint", "concurrency_limit",
             "max_keys_per_list_response", "upload_storage_class", "timeout", "small_timeout"}  # fmt: skip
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
    )
