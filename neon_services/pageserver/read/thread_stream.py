"""One stretch of a pagestream that a thread answers in C (neon_native/pageserver/pagestream.h)."""

import ctypes
import socket
from collections.abc import Sequence
from ctypes import c_int, c_int64, c_size_t, c_void_p

from neon_services.ground.cores import usable_cores
from neon_services.ground.errors import NeonError
from neon_services.ground.libraries import bind_native
from neon_services.pageserver.read.thread_reads import ThreadReads

INPUT_BYTES = 16 * 1024
_BATCH = 32
_PARTS_MAX = 16  # threads for costly batches, which all connections share
_TIME_BUCKETS = 16


class _Statistics(ctypes.Structure):
    _fields_ = (
        ("microseconds", ctypes.c_uint64),
        ("batches_by_size", ctypes.c_uint64 * (_BATCH + 1)),
        ("batches_by_time", ctypes.c_uint64 * _TIME_BUCKETS),
        ("bounds_us", ctypes.c_uint64 * _TIME_BUCKETS),
    )


_library = bind_native(pagestream_serve=(c_int64, c_void_p, c_int, c_int, c_int, c_int, c_void_p, c_size_t, c_void_p, c_void_p))


class ThreadStream:
    """The requests that have been received already, and the counts of the thread that goes on with them."""

    def __init__(self, reads: ThreadReads, version: int, received: bytes = b"", bounds_s: Sequence[float] = ()) -> None:
        """Create a stream.

        ``received`` has whole messages of at most INPUT_BYTES. ``bounds_s`` are the bucket bounds for the durations of batches.
        """
        self._reads = reads
        self._version = version
        self._received = received
        self._bounds_s = bounds_s
        self._statistics = _Statistics()
        self._statistics.bounds_us[: len(bounds_s)] = [round(bound * 1e6) for bound in bounds_s]
        self._reported = _Statistics()

    def serve(self, connection: socket.socket, idle_ms: int, served: ctypes.c_uint64) -> bytes:
        """Answer requests for pages, blocking, and return the bytes that were received but not answered.

        This returns when another kind of request has come, none has come for a while, or the client ended the connection.
        Raises NeonError if the connection is broken.
        """
        buffer = ctypes.create_string_buffer(self._received, INPUT_BYTES)
        left = _library().pagestream_serve(
            self._reads.address,
            connection.fileno(),
            self._version,
            idle_ms,
            max(1, min(_PARTS_MAX, usable_cores() // 2)),
            buffer,
            len(self._received),
            ctypes.byref(served),
            ctypes.byref(self._statistics),
        )
        if left < 0:
            raise NeonError("the client's connection is broken")
        return buffer.raw[:left]

    def take_counts(self) -> tuple[dict[float, int], dict[float, int], float]:
        """The batches since the last call: how many by size, how many by the bound of their time, and their seconds."""
        now, before = _Statistics.from_buffer_copy(self._statistics), self._reported
        self._reported = now

        def grown(field: str, labels: Sequence[float]) -> dict[float, int]:
            rows = zip(labels, getattr(now, field), getattr(before, field), strict=False)
            return {label: new - old for label, new, old in rows if new != old}

        sizes, times = grown("batches_by_size", range(_BATCH + 1)), grown("batches_by_time", (*self._bounds_s, float("inf")))
        return sizes, times, (now.microseconds - before.microseconds) / 1e6
