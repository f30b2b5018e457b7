"""What the agent of a compute host may answer.

Invariant: no other answer gets past the client. Without the firewall a Postgres superuser can speak in the agent's
place; that may harm the endpoints of that host, but not the control plane, which works for all.
"""

import re
from collections.abc import Callable
from types import NoneType
from typing import Any
from urllib.parse import urlsplit

import msgspec

from neon_services.protocols.catalogs import Outcome

_Fields = dict[str, Callable[[Any], object]]
_ABSENT = object()


def _is(*types: type) -> Callable[[Any], bool]:
    return lambda value: isinstance(value, types)


def _has_type(value: Any, kind: Any) -> bool:
    try:
        msgspec.convert(value, kind, str_keys=True)
    except msgspec.ValidationError:
        return False
    return True


def _is_time(value: Any) -> bool:
    return value in (None, _ABSENT) or (isinstance(value, int) and 0 <= value < 1 << 33)


_STATUS: _Fields = {
    "id": _is(str),
    **dict.fromkeys(("running", "max_running"), lambda value: value is _ABSENT or isinstance(value, int)),
}
_ENDPOINT: _Fields = {
    "endpoint_id": lambda value: isinstance(value, str) and re.fullmatch("[a-z0-9-]+", value),  # it becomes part of URLs
    **dict.fromkeys(("project_id", "timeline_id", "pageserver_connstring"), _is(str, NoneType)),
    **dict.fromkeys(("state", "host"), _is(str)),
    **dict.fromkeys(("started_at", "last_active"), _is_time),
    "port": _is(int),
    "error": lambda value: value in (None, _ABSENT) or isinstance(value, str),
    "catalog_changes": lambda value: value is _ABSENT or _has_type(value, dict[int, Outcome]),
}


def size_max(url: str) -> int:
    """Bytes. The list of a host whose ports are all given to endpoints has two million."""
    return (128 if urlsplit(url).path.endswith("/schema") else 8) << 20


def check(method: str, url: str, answer: Any) -> None:
    """Raises ValueError for what no agent answers to this request."""
    match urlsplit(url).path.rpartition("/v1/")[2].split("/"):
        case ["status"]:
            _check(answer, _STATUS)
        case ["endpoint"]:
            _check(answer, {"endpoints": _is(list)})
            for endpoint in answer["endpoints"]:
                _check(endpoint, _ENDPOINT)
        case ["endpoint", _, "schema"]:
            _check(answer, {"sql": _is(str)})
        case ["postgres", _, "libraries"]:
            _check(answer, {"libraries": lambda value: _has_type(value, dict[str, str])})
        case ["postgres", _, "check_settings"]:
            _check(answer, {"need_restart": lambda value: _has_type(value, list[str])})
        case _ if method != "DELETE":
            _check(answer, _ENDPOINT)


def _check(answer: Any, fields: _Fields) -> None:
    for name, fits in fields.items():
        if not isinstance(answer, dict) or not fits(answer.get(name, _ABSENT)):
            raise ValueError(f"the answer has no proper {name}: see who has the port of the compute agent there")
