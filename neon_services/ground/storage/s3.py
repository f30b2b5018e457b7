"""An S3 bucket as object storage.

The store's certificate is checked against ``AWS_CA_BUNDLE``, or else against the system's CAs. What is left of a cluster that
was recovered on other hosts changes nothing in its bucket (``cluster_epoch.py``).
"""

import base64
import hashlib
import io
import os
import random
import ssl
from collections.abc import Callable, Iterator
from datetime import datetime
from email.utils import parsedate_to_datetime
from pathlib import Path
from typing import Any, TypeVar

from neon_services.ground.cluster_epoch import ClusterEpoch, in_daemon_thread
from neon_services.ground.errors import ClusterTakenOver, ConfigError
from neon_services.ground.storage.interface import ObjectNotFound, RemoteStorageError, StoredObject
from neon_services.ground.storage.threads import Threaded

T = TypeVar("T")

_ABSENT = ("NoSuchKey", "404", "NotFound")
#: R2 takes one write a second to a key, and answers 429 to others.
_THROTTLED_WAIT_S, _THROTTLED_ATTEMPTS = 1.0, 6

_PART_BYTES_MIN, _PART_BYTES_LARGE = 8 << 20, 256 << 20
_PARTS_MAX, _PARTS_MAX_OF_SCALEWAY = 10_000, 1_000


def plan_parts(size_hint: int) -> tuple[int, int]:
    """Return the size of a stream's parts, and how many are sent at once. Those and the next one are in memory.

    The parts cannot grow during the upload, because R2 takes only parts of one size. They hold twice the hint. They are
    made few enough for Scaleway only as long as that leaves them a moderate size.
    """
    few = min(2 * size_hint // _PARTS_MAX_OF_SCALEWAY + 1, _PART_BYTES_LARGE)
    part_bytes = max(_PART_BYTES_MIN, few, -(-2 * size_hint // _PARTS_MAX))
    return part_bytes, 4 if 2 * part_bytes <= _PART_BYTES_LARGE else 2


class _ChunksAsFile(io.RawIOBase):
    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks, self._rest = filter(None, chunks), memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        rest = self._rest or memoryview(next(self._chunks, b""))
        count = min(len(buffer), len(rest))
        buffer[:count], self._rest = rest[:count], rest[count:]
        return count


class S3Storage(Threaded):
    """Objects in an S3 bucket, by boto3."""

    may_ignore_conditions = True

    def __init__(
        self,
        *,
        bucket: str,
        region: str,
        prefix: str = "",
        endpoint: str | None = None,
        concurrency: int = 16,
        profile: str | None = None,
        range_readers: int = 0,
    ) -> None:
        super().__init__(concurrency, range_readers)
        import boto3
        import botocore.session
        from botocore.config import Config

        from neon_services.ground.s3_credentials import ProcessProvider
        from neon_services.ground.storage.s3_ranges import RangeReader

        session = botocore.session.Session(profile=profile)
        if profile is not None and profile not in session.available_profiles:
            raise ConfigError(f"remote_storage: the AWS credentials file has no profile {profile!r}")
        if command := session.get_scoped_config().get("credential_process"):
            session.get_component("credential_provider").insert_before("custom-process", ProcessProvider(command))
        session.get_component("response_parser_factory").set_parser_defaults(timestamp_parser=_parse_timestamp)
        # left to itself botocore trusts a list of its own, which lacks the CAs that were installed on this host
        chosen_ca = session.get_config_variable("ca_bundle") or os.environ.get("REQUESTS_CA_BUNDLE")
        ca_file = chosen_ca or ssl.get_default_verify_paths().cafile

        self._bucket = bucket
        self._prefix = prefix.strip("/") + "/" if prefix.strip("/") else ""
        self._cluster = ClusterEpoch(self._read_epoch)
        self._client = boto3.Session(botocore_session=session).client(
            "s3",
            region_name=region,
            endpoint_url=endpoint,
            verify=ca_file,
            config=Config(
                max_pool_connections=6 * concurrency + range_readers,  # boto3 sends ten parts of an upload at once
                retries={"max_attempts": 3, "mode": "standard"},
                connect_timeout=5,
                read_timeout=30,
                request_checksum_calculation="when_required",
                response_checksum_validation="when_required",
                s3={"addressing_style": "path"} if endpoint else {},
            ),
        )
        self._ranges = RangeReader(session, self._client, bucket, ca_file)
        self._client.meta.events.register("before-send.s3", self._before_attempt)
        for operation in ("PutObject", "UploadPart", "DeleteObjects"):  # a bucket with Object Lock demands it of uploads
            self._client.meta.events.register(f"before-call.s3.{operation}", _add_content_md5)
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
        """Check the cluster epoch before a write. botocore calls this before each request, including retries."""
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

    async def put_stream(self, key: str, chunks: Iterator[bytes], size_hint: int = 0) -> None:
        from boto3.s3.transfer import TransferConfig

        part_bytes, at_once = plan_parts(size_hint)
        config = TransferConfig(multipart_chunksize=part_bytes, max_concurrency=at_once)
        config.max_in_memory_upload_chunks = at_once
        file = io.BufferedReader(_ChunksAsFile(chunks))  # boto3 takes a short read for the end
        await self._call(
            key, lambda: self._client.upload_fileobj(file, self._bucket, self._prefix + key, Config=config), writes=True
        )

    def _load(self, key: str, start: int = 0, end: int | None = None) -> bytes:
        def load() -> bytes:
            if end is not None and (content := self._ranges.read(self._prefix + key, start, end)) is not None:
                return content
            extra = {} if start == 0 and end is None else {"Range": f"bytes={start}-{'' if end is None else end - 1}"}
            try:
                return self._client.get_object(Bucket=self._bucket, Key=self._prefix + key, **extra)["Body"].read()
            except Exception as error:
                if _error_code(error) in ("InvalidRange", "416"):
                    return b""  # the object ends before the range
                raise

        return b"" if end is not None and end <= start else self._guarded(key, load)

    async def list_objects(self, prefix: str) -> list[StoredObject]:
        return await self._list(prefix)

    async def list_keys_after(self, prefix: str, after: str) -> list[str]:
        return [found.key for found in await self._list(prefix, StartAfter=self._prefix + after) if found.key > after]

    async def _list(self, prefix: str, **options: str) -> list[StoredObject]:
        def load() -> list[StoredObject]:
            found: list[StoredObject] = []
            for page in self._client.get_paginator("list_objects_v2").paginate(
                Bucket=self._bucket, Prefix=self._prefix + prefix, **options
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
                full = [item["Prefix"] for item in page.get("CommonPrefixes", ())]
                if "MinIO" in page["ResponseMetadata"]["HTTPHeaders"].get("server", ""):
                    full = list(filter(self._has_objects, full))  # it also lists those that have only delete markers
                names += [name.removeprefix(self._prefix + prefix).strip("/") for name in full]
            return sorted(names)

        return await self._call(prefix, load)

    def _has_objects(self, full_prefix: str) -> bool:
        page = self._client.list_objects_v2(Bucket=self._bucket, Prefix=full_prefix, MaxKeys=2)
        return bool(page.get("Contents") or page.get("IsTruncated"))

    async def delete(self, keys: list[str]) -> None:
        for first in range(0, len(keys), 1000):
            objects = [{"Key": self._prefix + key} for key in keys[first : first + 1000]]

            def remove(objects: list[dict[str, str]] = objects) -> None:
                answer = self._client.delete_objects(Bucket=self._bucket, Delete={"Objects": objects, "Quiet": True})
                # Garage reports an absent key as an error.
                if errors := [error for error in answer.get("Errors", ()) if error.get("Code") != "NoSuchKey"]:
                    raise RemoteStorageError(f"S3 delete in bucket {self._bucket}: {errors[0]}")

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


def _parse_timestamp(text: str) -> datetime:
    """Parse a timestamp quickly. botocore's general parser takes most of the time of a listing, which has a timestamp for each
    object.
    """
    try:
        return datetime.fromisoformat(text)
    except (TypeError, ValueError):  # headers have the format of HTTP, and JSON has numbers
        from botocore.utils import parse_timestamp

        parsed: datetime = parse_timestamp(text)
        return parsed


def _add_content_md5(params: dict[str, Any], **_: Any) -> None:
    """Send Content-MD5 in place of botocore's CRC32. Some stores know no such checksum, and R2 refuses two at once."""
    params["context"]["checksum"] = {}
    body = io.BytesIO(params["body"]) if isinstance(params["body"], bytes | bytearray) else params["body"]
    start, digest = body.tell(), hashlib.md5(usedforsecurity=False)
    while chunk := body.read(1 << 20):
        digest.update(chunk)
    body.seek(start)
    params["headers"]["Content-MD5"] = base64.b64encode(digest.digest()).decode()


def _error_code(error: Exception) -> str:
    """S3's code for the answer behind an error of botocore; empty when there was none."""
    return str((getattr(error, "response", None) or {}).get("Error", {}).get("Code", ""))
