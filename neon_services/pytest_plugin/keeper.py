"""The process behind the fixtures. It answers lines of JSON, and deletes its branches when pytest ends in any way."""

import contextlib
import json
import os
import queue
import signal
import sys
import threading
import time
from typing import Any

from ..developer.api import Api, ApiFailure
from .branches import LIFETIME, Branch, Branches, Settings

_END = {"do": "end"}
_WATCH_S = 0.5


class _Ended(Exception):
    """pytest needs no more branches."""


def _say(answer: dict[str, Any]) -> None:
    with contextlib.suppress(BrokenPipeError):  # pytest was killed, which _Requests reports
        os.write(sys.stdout.fileno(), json.dumps(answer).encode() + b"\n")


class _Requests:
    def __init__(self) -> None:
        self._parent = os.getppid()
        self._queue: queue.SimpleQueue[dict[str, Any]] = queue.SimpleQueue()
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(number, lambda *_: self._queue.put(_END))
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        with open(sys.stdin.fileno(), "rb", buffering=0, closefd=False) as pipe:  # a buffer's lock would hold up the exit
            for line in pipe:
                self._queue.put(json.loads(line))
        self._queue.put(_END)

    def next(self) -> dict[str, Any]:
        """Return the next request, or raise _Ended.

        A process that a test has forked can keep the pipe open, so this watches the parent, too.
        """
        while os.getppid() == self._parent:
            with contextlib.suppress(queue.Empty):
                if (request := self._queue.get(timeout=_WATCH_S)) == _END:
                    break
                return request
        raise _Ended


def _renew(branches: Branches) -> None:
    while True:
        time.sleep(LIFETIME.total_seconds() / 4)
        try:
            branches.renew()
        except ApiFailure as failure:
            print(f"neon: cannot postpone the expiry of the branches: {failure}", file=sys.stderr)


def _serve(branches: Branches, requests: _Requests) -> None:
    def migrate(branch: Branch) -> None:
        _say(branch)
        requests.next()

    threading.Thread(target=_renew, args=[branches], daemon=True).start()
    branches.begin(migrate)
    _say({})
    while request := requests.next():
        try:
            if request["do"] == "delete":
                branches.delete_soon(request["id"])
            _say(branches.take() if request["do"] == "take" else {})
        except ApiFailure as failure:
            _say({"error": str(failure)})


def main() -> None:
    requests, branches = _Requests(), None
    try:
        settings = Settings(**requests.next())
        branches = Branches(Api(lambda what: _say({"waiting": what})), settings)
        _serve(branches, requests)
    except ApiFailure as failure:
        _say({"error": str(failure)})
    except _Ended:
        pass
    finally:
        try:
            if branches is not None:
                branches.end()
        except ApiFailure as failure:
            _say({"error": f"branches are left until they expire, within {LIFETIME.seconds // 60} minutes: {failure}"})


if __name__ == "__main__":
    main()
