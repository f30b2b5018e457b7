"""The routes below a branch's ``history``, as either command reaches them."""

import contextlib
import signal
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any
from urllib.parse import urlencode

from .errors import NeonError
from .output import printable, tell

_INTERRUPTS = [getattr(signal, name) for name in ("SIGHUP", "SIGINT", "SIGTERM", "SIGBREAK") if hasattr(signal, name)]


def _on_interrupt(handler: Callable[..., object]) -> None:
    for number in _INTERRUPTS:
        if signal.getsignal(number) != signal.SIG_IGN:  # as by nohup
            signal.signal(number, handler)


@contextlib.contextmanager
def _uninterrupted() -> Iterator[None]:
    """Hold interrupts back until the block ends. From then on, each of them raises KeyboardInterrupt."""
    held: list[int] = []
    _on_interrupt(lambda number, _: held.append(number))
    try:
        yield
    finally:
        _on_interrupt(signal.default_int_handler)
        if held:
            raise KeyboardInterrupt


def _given(values: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in values.items() if value is not None}


@dataclass
class History:
    """Every method raises NeonError."""

    path: str
    send: Callable[[str, str, Any], Any]  #: takes a method, a path and a body
    retrying: Callable[[Callable[[], Any]], Any] = lambda attempt: attempt()
    branch_id: Callable[[str], str] = str  #: turns a name into what these routes take
    now: datetime = field(default_factory=lambda: datetime.now(UTC))

    def get(self, kind: str, **query: Any) -> Any:
        return self._ask("GET", f"{kind}?{urlencode(_given(query))}")

    def run(self, kind: str, **body: Any) -> Any:
        """Start a job, show its progress, and return its result. An interrupt cancels the job."""
        job: Any = {"state": "failed"}
        shown = ""

        def start() -> None:
            nonlocal job
            with _uninterrupted():  # a job can be cancelled only when its ID is known
                job = self.send("POST", f"{self.path}/{kind}", _given(body))

        try:
            self.retrying(start)
            while job["state"] == "running":
                if job.get("progress", shown) != shown:
                    tell(printable(shown := job["progress"]))
                job = self._ask("GET", f"jobs/{job['id']}")
        except KeyboardInterrupt:
            while job["state"] == "running":
                job = self._ask("DELETE", f"jobs/{job['id']}")
            if job["state"] != "finished":
                rest = " Rows that were committed stay undone: run the command again for the rest."
                tell("Cancelled." + rest * ("in_batches" in body))
                raise
        if job["state"] == "failed":
            raise NeonError(job["error"])
        return job["result"]

    def _ask(self, method: str, path: str) -> Any:
        return self.retrying(lambda: self.send(method, f"{self.path}/{path}", None))
