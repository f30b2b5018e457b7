"""A bucket for the services that answers in 50 ms, counts requests, and keeps large objects on the disk."""

import contextlib
import os
import tempfile
import uuid
import weakref
from pathlib import Path
from unittest import mock

from neon_services.local import services
from tests.harness.s3_store import ENVIRONMENT, running_store

LATENCY_S = 0.05


class _File:
    """As much of ``bytes`` as the store uses."""

    def __init__(self, path, content):
        self._path, self._size = path, path.write_bytes(content)
        weakref.finalize(self, path.unlink, missing_ok=True)

    def __len__(self):
        return self._size

    def __getitem__(self, part):
        start, end, _ = part.indices(self._size)
        with self._path.open("rb") as file:
            return os.pread(file.fileno(), end - start, start)


class _Objects(dict):
    def __init__(self, directory):
        self._directory = Path(directory)

    def __setitem__(self, key, content):
        super().__setitem__(key, _File(self._directory / uuid.uuid4().hex, content) if len(content) > 1 << 16 else content)


@contextlib.contextmanager
def services_on_slow_bucket():
    """The store. Services that are configured meanwhile use it, if their processes get ``ENVIRONMENT``."""
    with tempfile.TemporaryDirectory() as directory, running_store() as store, mock.patch.dict(os.environ, ENVIRONMENT):
        store.latency_s, store.objects = LATENCY_S, _Objects(directory)

        def bucket_option(_, name="remote"):
            return f"{{ bucket_name = 'b', bucket_region = 'r', endpoint = '{store.url}', prefix_in_bucket = '{name}' }}"

        with mock.patch.object(services, "bucket_option", bucket_option):
            yield store
