"""Exponential backoff. Callers wait themselves, because some sleep, some set a deadline and some can be woken early."""

import itertools
from collections.abc import Iterator

_EXPONENT_MAX = 100  # beyond every limit in use, and far from the overflow of a float


def delay_s(failures: int, first_s: float, longest_s: float, factor: float = 2) -> float:
    """The delay after so many consecutive failures, counted from 1."""
    return min(first_s * factor ** min(failures - 1, _EXPONENT_MAX), longest_s)


def delays_s(first_s: float, longest_s: float) -> Iterator[float]:
    """The delays after the first failure, the second, and so on without end."""
    return (delay_s(failures, first_s, longest_s) for failures in itertools.count(1))
