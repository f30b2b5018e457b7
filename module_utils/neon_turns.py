"""Modules of two runs do not work on one thing at the same time.

A run of a playbook that is cut off leaves modules that go on on the hosts, for minutes if they wait for a service. What they
do last, such as going back to what ran before, must not come after what the next run does. So that waits for its turn first,
and then looks.
"""

import fcntl
import os
import select
from pathlib import Path

LOCKS = "/run"  # where only root makes files


def wait_for_turn(thing: str, locks: str = LOCKS) -> None:
    """Wait until no other module works on the thing. The turn ends with this process."""
    descriptor = os.open(f"{locks}/neon-{thing}.lock", os.O_WRONLY | os.O_CREAT, 0o600)  # children do not inherit it
    fcntl.flock(descriptor, fcntl.LOCK_EX)


def begun(locks: str = LOCKS) -> dict[str, bool]:
    """Return each lock that a module has taken and not ended with ``finish``, and whether a module holds it now."""
    found = {}
    for path in Path(locks).glob("neon-*.lock"):
        with path.open() as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
                works = False
            except BlockingIOError:
                works = True
        found[path.stem.removeprefix("neon-")] = works
    return found


def finish(thing: str, locks: str = LOCKS) -> None:
    """Delete the lock file, so that ``begun`` no longer reports this work as interrupted."""
    Path(f"{locks}/neon-{thing}.lock").unlink(missing_ok=True)


def is_awaited(answer: int = 1) -> bool:
    """Return whether the run that began this module still reads its answer."""
    closed = select.poll()
    closed.register(answer, 0)
    return not closed.poll(0)
