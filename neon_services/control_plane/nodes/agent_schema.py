"""What the agent of a compute host may answer.

Invariant: no other answer gets past the client. Without the firewall a Postgres superuser can speak in the agent's
place; that may harm the endpoints of that host, but not the control plane, which works for all.
"""

from typing import Annotated, Any
from urllib.parse import urlsplit

import msgspec
from msgspec import Meta, Struct

from neon_services.protocols import links, row_history
from neon_services.protocols.branch_copy import COLUMNS_BYTES_MAX
from neon_services.protocols.catalogs import Outcome
from neon_services.protocols.collations import REPORT_BYTES_MAX, CollationReport
from neon_services.protocols.differences import CURSOR_PATTERN
from neon_services.protocols.follow import Report
from neon_services.protocols.health import Problem
from neon_services.protocols.query_history import Excerpt
from neon_services.protocols.usage import HostUsage, LogPage, Samples

_Time = Annotated[int, Meta(ge=0, lt=1 << 33)]


class _Status(Struct):
    id: str
    running: int = 0
    max_running: int = 0
    free_units: float = 0


class _Endpoint(Struct):
    endpoint_id: Annotated[str, Meta(pattern=r"\A[a-z0-9-]+\Z")]  # it becomes part of URLs
    project_id: str | None
    timeline_id: str | None
    pageserver_connstring: str | None
    state: str
    host: str
    port: int
    is_stopping: bool = False
    started_at: _Time | None = None
    last_active: _Time | None = None
    kept_awake_by: list[str] = []
    error: str | None = None
    problem: str | None = None
    catalog_changes: dict[int, Outcome] = {}


class _Running(Struct):
    ports: dict[str, Annotated[int, Meta(gt=0, lt=1 << 16)]]
    standbys: list[str]
    clock: float
    troubles: dict[str, str] = {}
    is_full: bool = False
    interrupted: list[str] = []


class _Endpoints(Struct):
    endpoints: list[_Endpoint]
    pooler_problem: Annotated[str, Meta(max_length=500)] = ""
    cursor: Annotated[str, Meta(pattern=CURSOR_PATTERN)] = ""  # it becomes part of a URL


def _with_field(name: str, kind: Any) -> Any:
    return msgspec.defstruct(name, [(name, kind)])


#: The type of each route's answer, by the last part of its path.
_ANSWERS = {
    "collations": CollationReport,
    "excerpt": Excerpt,
    "logs": LogPage,
    "metrics": Samples,
    "schema": _with_field("sql", str),
    "libraries": _with_field("libraries", dict[str, str]),
    "check_settings": _with_field("need_restart", list[str]),
    "fence": None,
    "copy": Annotated[str, Meta(max_length=COLUMNS_BYTES_MAX)] | None,
    "history": row_history.Status,
    "follow": Report,
    "upgrade": None,
    "pooler": _with_field("port", int),
    "verifier": _with_field("verifier", str),
}


def size_max(url: str) -> int:
    """Bytes. The list of a host whose ports are all given to endpoints has two million."""
    sizes = {"schema": 128 << 20, "collations": REPORT_BYTES_MAX, "history": row_history.REPORT_BYTES_MAX + 1024}
    sizes["excerpt"] = 64 << 20
    return sizes.get(urlsplit(url).path.rpartition("/")[2], 8 << 20)


def check(method: str, url: str, answer: Any) -> None:
    """Raise ValueError unless the answer has the form that an agent gives to this request."""
    match urlsplit(url).path.rpartition("/v1/")[2].split("/"):
        case ["status"]:
            kind: Any = _Status
        case ["endpoint"]:
            kind = _Endpoints
        case ["usage"]:
            kind = HostUsage
        case ["running"]:
            kind = _Running
        case ["problems"]:
            kind = dict[str, Problem]
        case ["links"]:
            kind = links.Answer
        case [_, _, last] if last in _ANSWERS:
            kind = _ANSWERS[last]
        case _:
            kind = Any if method == "DELETE" else _Endpoint
    try:
        msgspec.convert(answer, kind, str_keys=True)  # not validation.convert: callers tell null from absent
    except msgspec.ValidationError as error:
        raise ValueError(f"invalid answer ({error}): check which process listens on the compute agent's port") from None
