"""``walproposer.lazy_member``: no safekeeper is sent WAL late any more."""

LAZY_MARGIN_S, PAGESERVER_READS_S = 0.002, 5.0


def choose_lazy(links: object, before: int, now_s: float) -> int:
    """Always -1, which means none."""
    return -1
