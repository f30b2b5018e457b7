"""Whether a physical source has stopped for a cutover, and what a cutover leaves behind.

A shutdown checkpoint at the end of the WAL proves little: the source may have started again, or have crashed after a recovery.
Invariant: it counts only while no probe since has found a host that may take writes.
"""

import time

from neon_services.compute.jobs.follow.follower import Login, some
from neon_services.compute.jobs.follow.hosts import HostStatus
from neon_services.protocols.follow import TEXT_MAX
from neon_services.source.sessions import SourceError, column, connect

#: A seen shutdown counts this long, so that a standby can notice it, or a cutover can follow a power-off.
_GRACE_S = 10.0
_STOP_IT = "stop its primary with a fast shutdown"
_LEFT_BEHIND = {
    "replication slots do not move here, so their consumers must begin again": (
        "SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'logical' AND slot_name <> %s"
    ),
    "subscriptions will be disabled": "SELECT subname FROM pg_subscription WHERE subenabled AND subname <> %s",
}


class ShutdownWatch:
    def __init__(self) -> None:
        self._checkpoint_at: float | None = None
        self._certain_at = 0.0  # every host was accounted for
        self._statuses: list[HostStatus] = []  # of the latest probes, if those began after the checkpoint had arrived

    @property
    def has_seen_checkpoint(self) -> bool:
        return self._checkpoint_at is not None

    def wal_has_arrived(self, *, is_from_standby: bool) -> None:
        """Note that WAL has arrived.

        ``is_from_standby`` says that it ends with a shutdown checkpoint, after which a standby's stream does not end.
        """
        self._checkpoint_at, self._statuses = time.monotonic() if is_from_standby else None, []

    def primary_has_stopped(self) -> None:
        """Note that the primary has ended its stream with a shutdown checkpoint."""
        self._checkpoint_at, self._statuses = time.monotonic(), []

    def note(self, statuses: list[HostStatus], began_at: float) -> None:
        if self._checkpoint_at is None or began_at < self._checkpoint_at:
            return
        self._statuses = statuses
        if not any(status.has_primary or status.reach == "silent" for status in statuses):
            self._certain_at = began_at
        may_write = any(status.reach == "up" and not status.is_standby for status in statuses)
        if may_write or began_at > max(self._checkpoint_at, self._certain_at) + _GRACE_S:
            self._checkpoint_at = None

    def obstacle(self, streams_from: HostStatus | None, arrived_lsn: int) -> str:
        """Return the obstacle to a cutover, or "" if the source has stopped and all its WAL has arrived."""
        if self._checkpoint_at is None and streams_from is not None:
            return f"the source is running: {_STOP_IT}"
        if self._checkpoint_at is None:
            return f"no clean shutdown of the source was seen: start it, and when it is followed again, {_STOP_IT}"
        if not self._statuses or any(
            status.has_primary or status.reach == "busy" or status.lsn > arrived_lsn for status in self._statuses
        ):
            return "the source is shutting down, or starting"
        # A switchover begins with a clean shutdown, too.
        if len(self._statuses) > 1 and (standbys := [status.host for status in self._statuses if status.is_standby]):
            return f"the standby {some(standbys)} could still be promoted: stop it, too"
        return ""


async def cutover_warnings(login: Login, slot: str) -> list[str]:
    """Return warnings about the parts of the source that the project will not have."""
    try:
        async with connect(login) as session:
            found = {text: await column(session, query, slot) for text, query in _LEFT_BEHIND.items()}
    except SourceError as error:
        return [f"the source cannot be asked for its slots and subscriptions: {error}"[:TEXT_MAX]]
    return [f"{text}: {some(names)}"[:TEXT_MAX] for text, names in found.items() if names]
