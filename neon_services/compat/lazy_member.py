"""``walproposer.lazy_member``: no safekeeper is sent WAL late any more."""

from typing import Any

LAZY_MARGIN_S, PAGESERVER_READS_S = 0.002, 5.0


def choose_lazy(links: object, before: int, now_s: float) -> int:
    """Always -1, which means none."""
    return -1


class WalProposer:
    def stop_timers(self: Any) -> tuple[float, float, float] | None:
        due = self.stop_broadcast_timer()
        return due and (0.0, *due)

    def start_timers(self: Any, *, lazy: bool, broadcast: bool) -> None:
        if broadcast:
            self.arm_broadcast()


class SafekeeperLink:
    def lag_s(self: Any, now_s: float) -> float:
        """For how long the answer to the last append has been due."""
        return now_s - self.last_sent_s if self.awaiting else 0.0
