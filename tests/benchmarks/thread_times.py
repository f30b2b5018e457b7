"""The CPU time of each thread below a neon-local, by the role of its process."""

import contextlib
import os
import threading
import time
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

_SERVICES = ("storage_broker", "safekeeper", "pageserver", "control_plane", "compute_agent", "proxy")
#: Many processes share the work of these roles, so one of them is no ceiling.
POOLS = ("redo helpers", "merge workers", "Postgres", "other")
_SAMPLE_S, _QUIET_S, _QUIET_SHARE, _SETTLE_MAX_S = 0.25, 1.0, 0.08, 90.0


def _read(path):
    """The text is empty if the thread has ended."""
    try:
        return Path(path).read_text(errors="replace")
    except (FileNotFoundError, ProcessLookupError):
        return ""


def _role(pid, parent):
    name, words = _read(f"/proc/{pid}/comm").strip(), _read(f"/proc/{pid}/cmdline").split("\0")
    if not parent:
        return next((Path(word).name for word in words[:3] if Path(word).name in _SERVICES), "other")
    if parent == "pageserver":
        return "redo helpers" if name == "postgres" else "merge workers"
    if name == "postgres":
        return "Postgres"
    if name == "compute_ctl":  # the walproposer is a fork, and keeps the name
        return "walproposer" if parent == "compute_ctl" else name
    return "other"


@dataclass
class Thread:
    role: str
    pid: int
    name: str = ""
    is_nice: bool = False
    before_s: float = 0
    seconds: float = 0


class Meter:
    """It counts from its creation. It samples, because a thread that ends takes its figures along."""

    def __init__(self, root):
        self._root, self._threads, self._niceness = root, {}, os.getpriority(os.PRIO_PROCESS, root)
        self._visit(root, "")
        for thread in self._threads.values():
            thread.before_s, thread.seconds = thread.seconds, 0

    def _visit(self, pid, role):
        for task in Path(f"/proc/{pid}/task").glob("*"):
            name, _, rest = _read(task / "stat").partition("(")[2].rpartition(")")
            if role and rest and (times := _read(task / "schedstat")):
                thread = self._threads.setdefault((task.name, rest.split()[19]), Thread(role, pid))
                thread.role, thread.name, thread.is_nice = role, name, int(rest.split()[16]) > self._niceness
                thread.seconds = int(times.split()[0]) / 1e9 - thread.before_s
            for child in map(int, _read(task / "children").split()):
                self._visit(child, _role(child, role))

    def by_role(self):
        """Of several processes with one role, such as the safekeepers, only the busiest counts, unless they are a pool."""
        self._visit(self._root, "")
        processes = defaultdict(list)
        for thread in self._threads.values():
            processes[thread.role, 0 if thread.role in POOLS else thread.pid].append(thread)
        return {role: threads for (role, _), threads in sorted(processes.items(), key=lambda item: total(item[1]))}

    def settle(self):
        """Wait until the pageserver has done the work that is due."""
        used_s, deadline = -1.0, time.monotonic() + _SETTLE_MAX_S
        while time.monotonic() < deadline:
            roles = self.by_role()
            earlier_s, used_s = used_s, sum(total(roles.get(role, ())) for role in ("pageserver", *POOLS[:2]))
            if used_s - earlier_s < _QUIET_SHARE * _QUIET_S:
                return
            with self.sampling():
                time.sleep(_QUIET_S)
        raise TimeoutError(f"the pageserver is still busy after {_SETTLE_MAX_S:.0f} s")

    @contextlib.contextmanager
    def sampling(self):
        stop = threading.Event()

        def sample():
            while not stop.wait(_SAMPLE_S):
                self._visit(self._root, "")

        (thread := threading.Thread(target=sample, daemon=True)).start()
        try:
            yield
        finally:
            stop.set()
            thread.join()


def total(threads):
    return sum(thread.seconds for thread in threads)


def busiest(threads):
    return max(thread.seconds for thread in threads)
