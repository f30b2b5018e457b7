"""Background tasks that cannot die in silence.

Invariants: whatever ends a supervised task, other than its own return or its cancellation, is logged and counted, and the work
begins anew, later after each failure in a row. A task is kept alive until it is done, whether or not its maker holds it.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Any

from prometheus_client import Counter

from neon_services.ground import backoff
from neon_services.ground.errors import NeonError

log = logging.getLogger(__name__)

FIRST_DELAY_S = 1.0
MAX_DELAY_S = 60.0

_FAILURES = Counter("neon_background_task_failures", "Times a background task failed unexpectedly", ["task"])
_tasks: set[asyncio.Task[None]] = set()  # the event loop itself holds tasks only weakly


def supervise(task: str, work: Callable[[], Coroutine[Any, Any, None]], *, subject: str = "") -> asyncio.Task[None]:
    """Run ``work()`` in the background until it returns or the returned task is cancelled; begin anew when it fails.

    ``task`` says what kind of work it is and labels the metric; ``subject`` says in the log for whom, such as a timeline.
    """
    running = asyncio.get_running_loop().create_task(_run(task, work, subject), name=f"{task} {subject}".rstrip())
    _tasks.add(running)
    running.add_done_callback(_tasks.discard)
    return running


def report_failure(task: str, error: BaseException, *, subject: str = "", then: str = "") -> None:
    """Log and count a background task's failure: for those who decide themselves what follows (``then``)."""
    _FAILURES.labels(task).inc()
    foreseen = isinstance(error, NeonError | OSError)
    text = str(error) or type(error).__name__
    log.error("%s%s failed: %s%s", task, subject and f" of {subject}", text, then, exc_info=None if foreseen else error)


async def _run(task: str, work: Callable[[], Coroutine[Any, Any, None]], subject: str) -> None:
    loop = asyncio.get_running_loop()
    failures = 0
    while True:
        started = loop.time()
        try:
            return await work()
        except (Exception, asyncio.CancelledError) as error:
            current = asyncio.current_task()
            if isinstance(error, asyncio.CancelledError) and current is not None and current.cancelling():
                raise  # nobody else may end it: a cancelled future that it awaited is a failure like others
            failures = 1 if loop.time() - started > MAX_DELAY_S else failures + 1
            delay = backoff.delay_s(failures, FIRST_DELAY_S, MAX_DELAY_S)
            report_failure(task, error, subject=subject, then=f"; restarting it in {delay:g} s")
        await asyncio.sleep(delay)
