"""Check that a bucket supports every call of the services, through their own client. ``site.yml`` runs it before they start.

Invariant: it changes only objects below a new directory ``verify-<random>/`` of the prefix, and deletes those.
"""

import argparse
import asyncio
import contextlib
import math
import secrets
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from neon_services import __version__
from neon_services.ground.errors import NeonError
from neon_services.ground.remote_storage import (
    ObjectNotFound,
    RemoteStorage,
    RemoteStorageError,
    open_store,
    parse_remote_storage_option,
)

_MULTIPART_BYTES = (8 << 20) + 1024  # boto3 uploads in parts from 8 MiB on


class Unfit(NeonError):
    """The store, or the keys, cannot do what the services need."""


@contextlib.contextmanager
def _step(what: str, needs: str) -> Iterator[None]:
    try:
        yield
    except (RemoteStorageError, ObjectNotFound) as error:
        raise Unfit(f"{what} failed: {error}. The services need {needs}") from error


def _expect(holds: bool, otherwise: str) -> None:
    if not holds:
        raise RemoteStorageError(otherwise)


async def probe(storage: RemoteStorage) -> list[str]:
    """Warnings about what the services can do without. Raises Unfit."""
    directory = f"verify-{secrets.token_hex(8)}/"
    keys = small, large = [f"{directory}a/small", f"{directory}b/large"]
    try:
        await _write_and_read(storage, directory, small, large)
    except Unfit as fault:
        try:
            await storage.delete(keys)
        except RemoteStorageError:
            raise Unfit(f"{fault}. Objects below {directory} may be left") from fault
        raise
    with _step(f"deleting the objects below {directory} in one request", "s3:DeleteObject, and a store with DeleteObjects"):
        await storage.delete(keys)
        _expect(not await storage.list_keys(directory), "they are still listed")
    try:
        await storage.abort_abandoned_uploads(math.inf)
    except (RemoteStorageError, ObjectNotFound) as error:
        return [
            f"pageservers cannot abort abandoned multipart uploads: {error}. Allow s3:ListBucketMultipartUploads and "
            "s3:AbortMultipartUpload, or give the bucket a lifecycle rule that aborts them"
        ]
    return []


async def _write_and_read(storage: RemoteStorage, directory: str, small: str, large: str) -> None:
    content = secrets.token_bytes(_MULTIPART_BYTES)
    with _step("listing", "to reach the store with these keys, and s3:ListBucket for the prefix"):
        await storage.list_keys(directory)
    with _step("reading a missing object", "the answer 404, which AWS gives only to keys with s3:ListBucket"):
        try:
            await storage.get(small)
        except ObjectNotFound:
            pass
        else:
            raise RemoteStorageError("the store returned one")
    with _step("writing", "s3:PutObject and s3:GetObject below the prefix"):
        await storage.put_new(small, content[:64], metadata={"purpose": "probe"})
        _expect(await storage.get(small) == content[:64], "the store returned different bytes")
    with _step("a conditional write", "a store that honours If-None-Match, or two control planes would overwrite each other"):
        _expect(not await storage.put_new(small, b"other"), "the store replaced the object, as older Ceph does with versioning")
    with _step("replacing an object", "to rewrite their indexes, and to read the new content at once"):
        await storage.put(small, content[:100])
        _expect(await storage.get(small) == content[:100], "the store returned different bytes")
    with _step("a multipart upload", "multipart uploads for layers, and s3:PutObject"), tempfile.NamedTemporaryFile() as file:
        await asyncio.to_thread(Path(file.name).write_bytes, content)
        await storage.put_file(large, Path(file.name))
    with _step("reading a range", "a store that honours the header Range"):
        for start, end in ((0, 10), (len(content) - 2000, len(content) + 1), (len(content), len(content) + 10)):
            _expect(
                await storage.get(large, start, end) == content[start:end],
                f"the store returned different bytes for {start} to {end}",
            )
    with _step("listing", "a store that lists new objects at once, also by directories"):
        listed = [(found.key, found.size) for found in await storage.list_objects(directory)]
        _expect(listed == [(small, 100), (large, len(content))], f"the store lists {listed}")
        _expect(await storage.list_directories(directory) == ["a", "b"], "the store lists other directories")


async def _run(table: str) -> list[str]:
    storage = open_store(parse_remote_storage_option(table))
    try:
        return await probe(storage)
    finally:
        await storage.close()


def main(argv: list[str] | None = None) -> int:
    """Warnings go to standard output, one a line. A fault goes to standard error, with exit status 1."""
    parser = argparse.ArgumentParser("python -m neon_services.storage_scrubber.probe", description=__doc__.splitlines()[0])
    parser.add_argument(
        "--remote-storage",
        required=True,
        metavar="TOML",
        help="the object storage to check, in the format of the safekeeper's --remote-storage",
    )
    parser.add_argument("--version", action="version", version=f"probe {__version__}")
    try:
        warnings = asyncio.run(_run(parser.parse_args(argv).remote_storage))
    except NeonError as error:
        print(error, file=sys.stderr)
        return 1
    for warning in warnings:
        print(warning)
    return 0


if __name__ == "__main__":
    sys.exit(main())
