"""System calls that a portable build of Python leaves out.

conda compiles Python against an old C library, so its ``os`` module has no pidfds, and no flags for ``preadv`` and
``pwritev``. The C library that such a build runs on has these calls. Every function here raises OSError as ``os`` does.
"""

import ctypes
import errno
import os
from collections.abc import Callable, Sequence

RWF_DSYNC, RWF_NOWAIT = 2, 8

_HAS_FLAGS = hasattr(os, "RWF_DSYNC") and hasattr(os, "RWF_NOWAIT")
# These numbers are the same on x86-64 and arm64. The C library has functions for them only since version 2.36.
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434
_libc = ctypes.CDLL(None, use_errno=True)


class _Iovec(ctypes.Structure):
    _fields_ = (("iov_base", ctypes.c_void_p), ("iov_len", ctypes.c_size_t))


def _checked(call: Callable[..., int], *arguments: object) -> int:
    while (result := call(*arguments)) < 0:
        if (error := ctypes.get_errno()) != errno.EINTR:
            raise OSError(error, os.strerror(error))
    return result


def _transfer(call: Callable[..., int], descriptor: int, views: Sequence[memoryview | bytearray], at: int, flags: int) -> int:
    """Call a vectored read or write.

    Linux moves less than 2 GiB in one call, so the result fits the ``int`` that ctypes assumes.
    """
    buffers = [(ctypes.c_char * memoryview(view).nbytes).from_buffer(view) for view in views]
    vectors = (_Iovec * len(buffers))(*(_Iovec(ctypes.addressof(buffer), len(buffer)) for buffer in buffers))
    return _checked(call, descriptor, vectors, len(vectors), ctypes.c_int64(at), flags)


def preadv(descriptor: int, views: Sequence[memoryview | bytearray], offset: int, flags: int = 0) -> int:
    if _HAS_FLAGS or not flags:
        return os.preadv(descriptor, views, offset, flags)
    return _transfer(_libc.preadv2, descriptor, views, offset, flags)


def pwritev(descriptor: int, views: Sequence[memoryview | bytes], offset: int, flags: int = 0) -> int:
    if _HAS_FLAGS or not flags:
        return os.pwritev(descriptor, views, offset, flags)
    # ctypes gives no address of a read-only buffer, so the bytes are copied.
    return _transfer(_libc.pwritev2, descriptor, [bytearray().join(views)], offset, flags)


def pidfd_open(pid: int) -> int:
    return _checked(_libc.syscall, *map(ctypes.c_long, (_PIDFD_OPEN, pid, 0)))


def pidfd_send_signal(descriptor: int, number: int) -> None:
    _checked(_libc.syscall, *map(ctypes.c_long, (_PIDFD_SEND_SIGNAL, descriptor, number, 0, 0)))
