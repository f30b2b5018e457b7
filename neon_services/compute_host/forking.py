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
from typing import NoReturn


def close_descriptors() -> None:
    """Close all descriptors of a forked child but the three standard ones."""
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))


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
