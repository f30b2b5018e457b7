"""A project's own explanations, and the log with which Postgres can confirm them."""

import json
import os
import re
import time
from pathlib import Path
from typing import NamedTuple

from tests.support.api_support import ApiProject
from tests.support.row_history import ask

_LOCK_WAIT = re.compile(
    r"process (\d+) still waiting for .*\n.*Process(?:es)? holding the lock: ([\d, ]*)\. Wait queue: ([\d, ]*)\."
)


class LockWait(NamedTuple):
    """A record of ``log_lock_waits``."""

    pid: int
    holders: list[int]
    queue: list[int]


def keep(name, answer):
    """Print an answer for a failed test's report, and save it if NEON_ANSWERS names a directory."""
    print(name, answer.get("text") or json.dumps(answer), sep="\n")
    if directory := os.environ.get("NEON_ANSWERS"):
        Path(directory, f"{name}.json").write_text(json.dumps(answer, indent=1))
        if "text" in answer:
            Path(directory, f"{name}.txt").write_text(answer["text"])
    return answer


def alarms(check):
    return [one for one in check["findings"] if one["level"] != "note"]


class Explained(ApiProject):
    def check(self, branch, **body):
        """The migration check, with its own duration as ``seconds``."""
        started = time.monotonic()
        result = ask(self, "check", branch, limit=1000, **body)
        assert not isinstance(result, str), result
        return result["check"] | {"seconds": round(time.monotonic() - started, 1)}

    def log(self):
        path, lines, cursor = f"{self.path}/endpoints/{self.endpoint()['id']}/logs?limit=1000", [], ""
        while cursor is not None:
            page = self.api("GET", f"{path}&cursor={cursor}")
            lines, cursor = page["lines"] + lines, page["pagination"].get("cursor")
        return "\n".join(lines)

    def lock_waits(self):
        return [
            LockWait(int(pid), *([int(one) for one in re.findall(r"\d+", pids)] for pids in lists))
            for pid, *lists in _LOCK_WAIT.findall(self.log())
        ]
