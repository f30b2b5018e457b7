"""The reasons for which an endpoint is not suspended although its idle time may be over."""

from collections.abc import Iterable
from typing import Literal, get_args

Reason = Literal[
    # work in progress
    "transaction",
    "replication",
    "subscription",
    "autovacuum",
    # the state of an idle session (postgres_ext/neon/sessions/suspension.c)
    "advisory_lock",
    "listen",
    "temporary_objects",
    "held_cursor",
    "settings",
    "prepared_statements",
    "library",
    "random_seed",
    # of the branch
    "cron_jobs",
    "partition_maintenance",
    "unlogged_tables",
]


def known_reasons(words: Iterable[str]) -> list[Reason]:
    """Return the known reasons among the words, each once, in the order of ``Reason``.

    Another release, or a compute that its superuser controls, may send other words.
    """
    found = set(words)
    return [reason for reason in get_args(Reason) if reason in found]
