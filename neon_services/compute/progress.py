"""Tells the compute agent or systemd that a long start or stop advances, so that it is not ended for its duration alone."""

import time

from neon_services.ground.process import notify_systemd

_PERIOD_S = 2.0
_EXTENSION_US = 90_000_000
_reported_at = 0.0


def report_progress() -> None:
    """Report that the start or stop advances. This is safe in any thread, and cheap enough for each file or piece."""
    global _reported_at
    if (now := time.monotonic()) > _reported_at + _PERIOD_S:
        _reported_at = now
        notify_systemd(f"EXTEND_TIMEOUT_USEC={_EXTENSION_US}", may_drop=True)
