"""What each service answers when it is asked for its status. Every field has a default, because earlier releases omit some."""

from typing import Any

import msgspec
from msgspec import Struct

from neon_services.protocols.health import Problem

#: The kinds of nodes, as operators name them.
PAGESERVER, SAFEKEEPER, COMPUTE_HOST = "pageserver", "safekeeper", "compute-host"


class SafekeeperStatus(Struct, frozen=True):
    wal_refused: str | None = None  #: the reason
    upload_lag_s: float = 0
    upload_overdue: bool = False
    diverged_timelines: int = 0
    slow_path: str = ""  #: why it lacks the compiled library


class PageserverStatus(Struct, frozen=True):
    unavailable: str = ""  #: the reason
    is_full: bool = False
    lost_objects: int = 0
    scrub_days: int = 0  #: how many days a scrub takes, if that is longer than its period
    problems: list[Problem] = []


class AgentStatus(Struct, frozen=True):
    running: int = 0
    max_running: int | None = None  #: 0 when its disk is full
    slow_path: str = ""  #: why its walproposers lack the compiled library
    held_back: list[str] = []  #: the endpoints that have lately waited for their CPU limit while the host was idle


class MirrorStatus(Struct, frozen=True):
    lag_s: float = 0
    problems: list[str] = []


class Down(Struct, frozen=True):
    """The placeholder for the status of a service that gave none."""

    reason: str
    code: str = ""  #: the error code with which the service refused


NodeStatus = SafekeeperStatus | PageserverStatus | AgentStatus | Down
_OF_KIND: dict[str, type[NodeStatus]] = {SAFEKEEPER: SafekeeperStatus, PAGESERVER: PageserverStatus, COMPUTE_HOST: AgentStatus}


def read_status(kind: str, node_id: int | str, url: str, answer: Any) -> NodeStatus:
    """The answer of a node to ``GET /v1/status``."""
    if not isinstance(answer, dict) or answer.get("id") != node_id:
        return Down(f"another service answers at {url}")
    try:
        return msgspec.convert(answer, _OF_KIND[kind])
    except msgspec.ValidationError as error:
        return Down(f"{url} sends an invalid status ({error})")
