"""A small server on loopback that answers as S3 does, with the quirks of other stores, or fails as told."""

import base64
import hashlib
import os
import re
import ssl
import sys
import threading
import time
import uuid
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from unittest.mock import patch
from urllib.parse import parse_qsl, unquote, urlsplit

from neon_services.ground.remote_storage import S3Storage

#: Keys that boto3 takes before it would look anywhere else, and no instance metadata if a test removes them.
ENVIRONMENT = {"AWS_ACCESS_KEY_ID": "unused", "AWS_SECRET_ACCESS_KEY": "unused", "AWS_EC2_METADATA_DISABLED": "true"}
_ONE_KEY_WRITES = ("PutObject", "DeleteObject", "CompleteMultipartUpload")


@dataclass
class Upload:
    """A multipart upload that is neither complete nor aborted."""

    path: str
    began_s: float = field(default_factory=time.time)
    parts: dict[int, bytes] = field(default_factory=dict)


class Store(ThreadingHTTPServer):
    """Objects by path. ``conditions``: what it does with ``If-None-Match``: honour, refuse or overlook it.

    Operations have S3's names, such as ``DeleteObjects``.
    """

    def __init__(self, certificate: tuple[Path, Path] | None = None, host: str = "127.0.0.1") -> None:
        super().__init__((host, 0), Handler)
        self.objects: dict[str, bytes] = {}
        self.uploads: dict[str, Upload] = {}
        self.part_sizes: list[int] = []  #: of the multipart upload that was completed last
        self.asked: list[str] = []  #: paths that were read
        self.conditions = "honour"
        self.unavailable = False
        self.listable = ""  #: the keys may list only below this prefix
        self.writable = ""  #: and change objects only below this one
        self.latency_s = 0.0  #: of every request
        self.ranges = True  #: False: it ignores the header Range
        self.reports_absent = False  #: as an error of DeleteObjects, as Garage does
        self.denied: set[str] = set()  #: operations that get 403
        self.stalled: set[str] = set()  #: operations that wait until ``resume``
        self.write_interval_s = 0.0  #: a second write to a key within this time gets 429, as at R2
        self.sessions: dict[str, str] | None = None  #: the valid access keys with their session tokens; None: any
        self.requests: Counter[str] = Counter()  #: by operation, counted on arrival
        self.callers: Counter[tuple[str, str]] = Counter()  #: the same by access key and operation
        self.delete_markers: set[str] = set()  #: the paths that would have one in a versioned bucket
        self.markers_scanned = 0
        self.throttled = self.bytes_in = self.bytes_out = 0
        self.written_s: dict[str, float] = {}
        self.resumed = threading.Event()
        self.lock = threading.Lock()
        self._scheme = "https" if certificate else "http"
        if certificate:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(*certificate)
            self.socket = context.wrap_socket(self.socket, server_side=True)

    @property
    def url(self) -> str:
        return f"{self._scheme}://127.0.0.1:{self.server_port}"

    def handle_error(self, request: object, client_address: object) -> None:
        if not isinstance(sys.exc_info()[1], ConnectionError):  # tests kill clients
            super().handle_error(request, client_address)

    def resume(self) -> None:
        """Stalled requests go on, now and later."""
        self.resumed.set()


Answer = tuple[int, bytes]


def _error(status: int, code: str) -> Answer:
    return status, f"<Error><Code>{code}</Code><Message>{code}</Message></Error>".encode()


def _md5(body: bytes) -> str:
    return base64.b64encode(hashlib.md5(body).digest()).decode()


class Handler(BaseHTTPRequestHandler):
    server: Store
    protocol_version = "HTTP/1.1"  # clients ask whether to go on before they send a body
    disable_nagle_algorithm = True

    def log_message(self, format: str, *arguments: object) -> None:
        """Quietly."""

    def _operation(self) -> str:
        if "uploads" in self.query:
            return "ListMultipartUploads" if self.command == "GET" else "CreateMultipartUpload"
        if "uploadId" in self.query:
            return {"PUT": "UploadPart", "POST": "CompleteMultipartUpload", "DELETE": "AbortMultipartUpload"}[self.command]
        if "list-type" in self.query:
            return "ListObjects"
        plain = {
            "GET": "GetObject",
            "PUT": "PutObject",
            "DELETE": "DeleteObject",
            "POST": "DeleteObjects",
            "HEAD": "HeadBucket",
        }
        return plain[self.command]

    def _serve(self) -> None:
        store, parts = self.server, urlsplit(self.path)
        self.key, self.query = unquote(parts.path), dict(parse_qsl(parts.query, keep_blank_values=True))
        self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        operation = self._operation()
        with store.lock:
            store.requests[operation] += 1
            store.callers[self.headers.get("Authorization", "").partition("=")[2].partition("/")[0], operation] += 1
            store.bytes_in += len(self.body)
            if self.command == "GET":
                store.asked.append(self.path)
        time.sleep(store.latency_s)
        if operation in store.stalled:
            store.resumed.wait()
        with store.lock:
            status, body = self._refusal(operation) or getattr(self, operation)()
            store.bytes_out += len(body)
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", '"etag"')
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    do_GET = do_PUT = do_POST = do_DELETE = do_HEAD = _serve

    def _refusal(self, operation: str) -> Answer | None:
        store = self.server
        if store.unavailable:
            return _error(503, "SlowDown")
        signed = "".join(re.findall(r"SignedHeaders=(.*?),", self.headers["Authorization"] or ""))
        if signed and "Content-Type" in self.headers and "content-type" not in signed:
            return _error(403, "AccessDenied")  # as Ceph does
        if "Content-MD5" in self.headers and any(name.lower().startswith("x-amz-checksum-") for name in self.headers):
            return _error(400, "InvalidRequest")  # as R2 does
        if operation in ("PutObject", "UploadPart", "DeleteObjects") and self.headers["Content-MD5"] != _md5(self.body):
            return _error(400, "InvalidRequest")  # as a bucket with Object Lock does
        if store.sessions is not None:
            access_key = re.findall(r"Credential=(.*?)/", self.headers["Authorization"])[0]
            if access_key not in store.sessions:
                return _error(400, "ExpiredToken")
            if self.headers["X-Amz-Security-Token"] != store.sessions[access_key] or "x-amz-security-token" not in signed:
                return _error(403, "InvalidAccessKeyId")
        name = self.key[1:].partition("/")[2]
        if operation in store.denied or (self.command != "GET" and name and not name.startswith(store.writable)):
            return _error(403, "AccessDenied")
        if operation in _ONE_KEY_WRITES and store.write_interval_s:
            if self.key in store.written_s and time.monotonic() < store.written_s[self.key] + store.write_interval_s:
                store.throttled += 1
                return _error(429, "TooManyRequests")
            store.written_s[self.key] = time.monotonic()
        return None

    def GetObject(self) -> Answer:
        found = self.server.objects.get(self.key)
        if found is None:
            return _error(404, "NoSuchKey")
        if "Range" not in self.headers or not self.server.ranges:
            return 200, found[:]
        first, _, last = self.headers["Range"].removeprefix("bytes=").partition("-")
        if int(first) >= len(found):
            return _error(416, "InvalidRange")
        return 206, found[int(first) : int(last) + 1 if last else None]

    def ListObjects(self) -> Answer:
        prefix = self.query.get("prefix", "")
        if not prefix.startswith(self.server.listable):
            return _error(403, "AccessDenied")
        rows = {}
        start, objects = f"{self.key}/{prefix}", self.server.objects.copy()
        after = f"{self.key}/{self.query.get('start-after', '')}"
        self.server.markers_scanned += sum(path.startswith(start) and path > after for path in self.server.delete_markers)
        for path, content in sorted((path, objects[path]) for path in objects if path.startswith(start) and path > after):
            key = path.removeprefix(f"{self.key}/")
            directory, slash, _ = key.removeprefix(prefix).partition("/")
            if slash and self.query.get("delimiter"):
                rows[f"{directory}/"] = f"<CommonPrefixes><Prefix>{prefix}{directory}/</Prefix></CommonPrefixes>"
            else:
                rows[key] = (
                    f"<Contents><Key>{key}</Key><Size>{len(content)}</Size>"
                    "<LastModified>2026-01-01T00:00:00.000Z</LastModified></Contents>"
                )
        return 200, f"<ListBucketResult>{''.join(rows.values())}</ListBucketResult>".encode()

    def HeadBucket(self) -> Answer:
        """It takes the right to list all of the bucket."""
        return 403 if self.server.listable else 200, b""

    def DeleteObject(self) -> Answer:
        self.server.objects.pop(self.key, None)
        return 204, b""

    def PutObject(self) -> Answer:
        conditional = self.headers.get("If-None-Match") == "*"
        if conditional and self.server.conditions == "refuse":
            return _error(501, "NotImplemented")
        if conditional and self.server.conditions == "honour" and self.key in self.server.objects:
            return _error(412, "PreconditionFailed")
        self.server.objects[self.key] = self.body
        return 200, b""

    def DeleteObjects(self) -> Answer:
        keys = re.findall("<Key>(.*?)</Key>", self.body.decode())
        self.server.delete_markers.update(f"{self.key}/{key}" for key in keys)
        absent = [key for key in keys if self.server.objects.pop(f"{self.key}/{key}", None) is None]
        errors = "".join(f"<Error><Code>NoSuchKey</Code><Key>{key}</Key></Error>" for key in absent)
        return 200, f"<DeleteResult>{errors if self.server.reports_absent else ''}</DeleteResult>".encode()

    def CreateMultipartUpload(self) -> Answer:
        name = uuid.uuid4().hex
        self.server.uploads[name] = Upload(self.key)
        return 200, f"<InitiateMultipartUploadResult><UploadId>{name}</UploadId></InitiateMultipartUploadResult>".encode()

    def UploadPart(self) -> Answer:
        if (upload := self.server.uploads.get(self.query["uploadId"])) is None:
            return _error(404, "NoSuchUpload")
        upload.parts[int(self.query["partNumber"])] = self.body
        return 200, b""

    def CompleteMultipartUpload(self) -> Answer:
        if (upload := self.server.uploads.pop(self.query["uploadId"], None)) is None:
            return _error(404, "NoSuchUpload")
        self.server.part_sizes = [len(part) for _, part in sorted(upload.parts.items())]
        self.server.objects[upload.path] = b"".join(part for _, part in sorted(upload.parts.items()))
        return 200, b"<CompleteMultipartUploadResult/>"

    def AbortMultipartUpload(self) -> Answer:
        return (204, b"") if self.server.uploads.pop(self.query["uploadId"], None) else _error(404, "NoSuchUpload")

    def ListMultipartUploads(self) -> Answer:
        rows = "".join(
            f"<Upload><Key>{upload.path.removeprefix(self.key + '/')}</Key><UploadId>{name}</UploadId>"
            f"<Initiated>{time.strftime('%Y-%m-%dT%H:%M:%S.000Z', time.gmtime(upload.began_s))}</Initiated></Upload>"
            for name, upload in self.server.uploads.items()
            if upload.path.startswith(f"{self.key}/{self.query.get('prefix', '')}")
        )
        return 200, f"<ListMultipartUploadsResult>{rows}</ListMultipartUploadsResult>".encode()


@contextmanager
def running_store(certificate: tuple[Path, Path] | None = None) -> Iterator[Store]:
    """The server, until the block ends; with a certificate and its key it speaks TLS."""
    server = Store(certificate)
    thread = threading.Thread(target=server.serve_forever, args=(0.05,))
    thread.start()
    try:
        yield server
    finally:
        server.resume()
        server.shutdown()
        thread.join()
        server.server_close()


@asynccontextmanager
async def slow_bucket(latency_s: float = 0.005) -> AsyncIterator[tuple[Store, S3Storage]]:
    """A store with latency, and the services' client for the prefix ``ours`` of its bucket ``b``."""
    with running_store() as store, patch.dict(os.environ, ENVIRONMENT):
        store.latency_s = latency_s
        storage = S3Storage(bucket="b", region="r", prefix="ours", endpoint=store.url)
        try:
            yield store, storage
        finally:
            await storage.close()
