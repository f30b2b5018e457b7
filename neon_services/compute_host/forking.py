"""Programs of ours that begin as a fork of a process which has them loaded: importing them takes most of their start.

Invariant: only a process with one thread and without an event loop forks this way, so the child finds nothing half done.
"""

import ctypes
import gc
import os
import signal
import sys
import traceback
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from types import CodeType
from typing import NoReturn

from neon_services.ground.process import give_back_free_memory


def share_objects() -> None:
    """Keep all present objects for good, so that forked children can use them without copying their memory.

    A collection writes to each object that it visits, and each use of an object writes its reference count, unless the object
    is immortal (PEP 683). Python has no function that makes it so, and this therefore gives each object the count of ``None``.
    """
    origin, immortal = id(None), sys.getrefcount(None)
    words = ctypes.cast(origin, ctypes.POINTER(ctypes.c_uint32))
    # This is false before Python 3.12, and in builds whose objects do not begin with their count.
    is_possible = immortal >= 1 << 31 and words[0] == immortal
    found = gc.get_objects() if is_possible else []
    while found:
        marked, hidden = list[object](), list[object]()
        for one in found:
            if sys.getrefcount(one) < 1 << 31:
                words[(id(one) - origin) // 4] = immortal
                marked.append(one)
                if type(one) is CodeType:  # the collector skips what code refers to, and keys that are strings
                    hidden += [one.co_consts, one.co_names]
                elif type(one) is dict:
                    hidden += one
        found = gc.get_referents(*marked) + hidden
    gc.freeze()
    give_back_free_memory()


def close_descriptors(first: int = 3) -> None:
    """Close all descriptors of a forked child from ``first`` on. By default the three standard ones stay."""
    os.closerange(first, os.sysconf("SC_OPEN_MAX"))


def retitle(words: Sequence[str]) -> None:
    """Replace the command line that ``ps`` shows for a forked child, as far as the inherited one has room."""
    begin, end = map(int, Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[45:47])
    if begin < end:  # a kernel may hide the addresses
        ctypes.memmove(begin, os.fsencode("\0".join(words))[: end - begin - 1].ljust(end - begin, b"\0"), end - begin)


def become(name: str, main: Callable[[], int], arguments: Sequence[str], environment: Mapping[str, str]) -> NoReturn:
    """Run a program's ``main`` in a forked child, and exit when it ends."""
    code = 1
    signal.signal(signal.SIGPIPE, signal.SIG_IGN)  # as in every Python program, but Popen lets its children die of it
    try:
        os.environ.clear()
        os.environ.update(environment)
        sys.argv = [name, *arguments]
        gc.enable()
        code = main()
    except SystemExit as error:
        code = error.code if isinstance(error.code, int) else int(error.code is not None)
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)  # what the parent has registered for its own end is not ours
