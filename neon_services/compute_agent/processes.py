"""Names and locks of processes, and what they say by ``NOTIFY_SOCKET``, which wakes the event loop."""

import asyncio
import contextlib
import fcntl
import os
import socket
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO

from neon_services.ground.process import name_thread

_MESSAGES_MAX, _MESSAGE_BYTES = 64, 2048  # a compute sends few; a superuser could send them without end
_PAUSE_S = 1.0  # after so many


def name_process(name: str) -> None:
    """Give this process the name that ``ps`` and ``top`` show."""
    name_thread(name)


def is_locked(file: BinaryIO) -> bool:
    """Return whether a process holds the lock of a pid file (``ground/process.py``)."""
    try:
        fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    return False


class NotifySocket:
    """The receiving end of ``NOTIFY_SOCKET``. ``on_message`` gets the variables of each message."""

    def __init__(self, path: Path, sender: int, on_message: Callable[[dict[str, str]], None]) -> None:
        """Bind the socket, to which only the user ``sender`` may send. Raises OSError."""
        path.unlink(missing_ok=True)
        self._on_message = on_message
        self._pause: asyncio.TimerHandle | None = None
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as made:
            made.bind(str(path))
            os.lchown(path, sender, -1)
            self._socket = made.dup()
        self._socket.setblocking(False)
        self._loop = asyncio.get_running_loop()
        self._listen()

    def _listen(self) -> None:
        self._left, self._pause = _MESSAGES_MAX, None
        self._loop.add_reader(self._socket, self.receive)

    def receive(self) -> None:
        """Take all messages that are here."""
        with contextlib.suppress(BlockingIOError):
            while self._left:
                lines = self._socket.recv(_MESSAGE_BYTES).decode(errors="replace").split("\n")
                self._left -= 1
                self._on_message(dict(line.split("=", 1) for line in lines if "=" in line))
            self._loop.remove_reader(self._socket)
            self._pause = self._pause or self._loop.call_later(_PAUSE_S, self._listen)

    def close(self) -> None:
        """Listen no longer."""
        if self._pause is not None:
            self._pause.cancel()
        self._loop.remove_reader(self._socket)
        self._socket.close()
