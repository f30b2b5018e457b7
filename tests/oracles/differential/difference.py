"""What the test finds, and running something on both sides at once."""

import difflib
import pprint
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Generic, NamedTuple, TypeVar

import psycopg

T = TypeVar("T")
R = TypeVar("R")
_SHOWN_LINES = 40


class Difference(Exception):
    """The endpoint does not behave as stock Postgres. ``check`` names the comparison: the shrinker preserves it."""

    def __init__(self, check: str, detail: str) -> None:
        super().__init__(f"{check}: {detail}")
        self.check = check


class Both(NamedTuple, Generic[T]):
    """One value for each side."""

    stock: T
    endpoint: T

    def map(self, check: str, work: Callable[..., R], *more: "Both") -> "Both[R]":
        """Call ``work`` for both sides at the same time, with each side's values.

        A failure on the endpoint is a Difference. One on the stock server is a fault of this test, and never a Difference.
        """
        with ThreadPoolExecutor(2) as threads:
            stock, endpoint = (threads.submit(work, *values) for values in zip(self, *more, strict=True))
        try:
            expected = stock.result()
        except Difference as error:
            raise AssertionError(f"stock Postgres breaks a rule of the test: {error}") from error
        return Both(expected, on_endpoint(check, endpoint.result))

    def same(self, check: str, what: str = "") -> T:
        """The common value. Raises Difference when there are two."""
        if self.stock != self.endpoint:
            lines = [(value if isinstance(value, str) else pprint.pformat(value, width=120)).splitlines() for value in self]
            diff = list(difflib.unified_diff(*lines, "stock", "endpoint", lineterm="", n=2))
            raise Difference(check, "\n".join([what, *(line[:300] for line in diff[:_SHOWN_LINES])]))
        return self.stock


def on_endpoint(check: str, work: Callable[[], R]) -> R:
    """The result of work on the product. An error of SQL or of the API, or a missed deadline, is a Difference."""
    try:
        return work()
    except (psycopg.Error, OSError, AssertionError) as error:
        raise Difference(f"{check} fails", f"{type(error).__name__}: {error}") from error
