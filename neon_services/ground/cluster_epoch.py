"""Whether the cluster of this process still has its bucket, or was recovered on other hosts meanwhile.

``playbooks/recover.yml`` builds a cluster anew when its hosts are lost. Some may only have been cut off, and come back with all
their data: they would go on with a history that the new cluster does not have. So the new one gets a higher number, the epoch,
which is in the bucket as an object of its own (``library/s3_bucket.py``); without it, it is 1. A process has its own number in
its environment: when a release does not start, the one of before gets its unit back, and would refuse a new key in a file.

Invariants: whoever sees a higher number than his own writes nothing more, and ends. Each attempt at a write, for the machine
may have stood still since the one before, needs a look that is at most 10 s old. That is new enough: a recovery first raises
the number, then starts services, and only minutes later decides what to go on with. That nobody can see the number now is no
reason to end, nor not to start: commits do not need the bucket.
"""

import asyncio
import logging
import os
import signal
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from typing import Any, NoReturn

from neon_services.ground.errors import ClusterTakenOver, NeonError
from neon_services.ground.process import wait_for_stop_signal

log = logging.getLogger(__name__)

Check = Callable[[], Awaitable[None]]  # RemoteStorage.check_cluster

LOOK_LASTS_S = 10.0
PERIOD_S = 30.0
RETRY_S = 1.0  # whoever was cut off from the bucket is to see soon after his return what has become of it
START_PATIENCE_S = 5.0


def _now_s() -> float:
    """Return the time of a clock that keeps running while the machine sleeps."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class ClusterEpoch:
    """Compares this process's cluster epoch with the bucket's, in threads. Without a configured key it checks nothing."""

    def __init__(self, read: Callable[[str], int]) -> None:
        """Take the epoch from the environment. ``read`` returns the number in an object, given its full key."""
        self._key = os.environ.get("NEON_CLUSTER_EPOCH_KEY", "").strip("/")
        self._epoch = int(os.environ.get("NEON_CLUSTER_EPOCH", "1"))
        self._read = read
        self._looked_s = -LOOK_LASTS_S  # when the last good look began

    def look(self) -> None:
        """Read the bucket's number. Raises ClusterTakenOver, and what ``read`` raises."""
        began_s = _now_s()
        epoch = self._read(self._key) if self._key else 1
        if epoch > self._epoch:
            raise ClusterTakenOver(
                "this cluster was recovered on other hosts, so this host is fenced to prevent split brain: its bucket has "
                f"cluster_epoch {epoch}, this service {self._epoch}. Its data is kept; docs/operate/recover.md says what "
                "to do with this host"
            )
        self._looked_s = began_s

    def before_write(self) -> None:
        """Check the bucket's epoch like ``look``, unless the last check is recent enough."""
        if _now_s() - self._looked_s >= LOOK_LASTS_S:
            self.look()


async def in_daemon_thread(look: Callable[[], None]) -> None:
    """Run the check in a daemon thread, so that a silent store cannot keep the process from exiting."""
    looked: Future[None] = Future()
    looked.set_running_or_notify_cancel()

    def run() -> None:
        try:
            look()
        except Exception as error:
            looked.set_exception(error)
        else:
            looked.set_result(None)

    threading.Thread(target=run, daemon=True, name="cluster-epoch").start()
    await asyncio.wrap_future(looked)


async def check_at_start(check: Check) -> None:
    """Check the cluster epoch. Await this before a service answers any request. Raises ClusterTakenOver."""
    try:
        async with asyncio.timeout(START_PATIENCE_S):
            await check()
    except ClusterTakenOver:
        raise
    except (NeonError, TimeoutError) as error:
        log.warning("starting without knowing whether this cluster was recovered elsewhere: %s", str(error) or "no answer")


async def wait_for_end(check: Check, *reasons: Coroutine[Any, Any, NoReturn]) -> signal.Signals:
    """Return when a stop signal arrives, as ``wait_for_stop_signal`` does.

    Raises ClusterTakenOver, or what one of the other ``reasons`` to end raises.
    """
    signalled = asyncio.ensure_future(wait_for_stop_signal())
    watches = [asyncio.ensure_future(reason) for reason in (_watch(check), *reasons)]
    try:
        await asyncio.wait({signalled, *watches}, return_when=asyncio.FIRST_COMPLETED)
        for watch in watches:
            if watch.done():
                watch.result()
        return signalled.result()
    finally:
        for task in (signalled, *watches):
            task.cancel()


async def _watch(check: Check) -> NoReturn:
    """Look again and again. Raises ClusterTakenOver."""
    answered = True
    while True:
        try:
            await check()
            answered = True
        except ClusterTakenOver:
            raise
        except NeonError as error:
            if answered:  # once, however long it takes
                log.warning("cannot read the cluster epoch from the bucket: %s", error)
            answered = False
        await asyncio.sleep(PERIOD_S if answered else RETRY_S)
