"""What all requests to ``/api/v2`` have in common: keys, bodies, errors, pages.

Clients act on an error's status: 401 the key is refused, 404 and 409 what they say, 422 the request makes no sense, 423 and
503 the same request may work later. A field of Neon's API has its effect or is refused, except those that place a
project in the cloud (docs/reference/api.md); unknown fields are ignored, as Neon does, unless they look like a typo.
"""

import functools
import logging
import time
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from typing import Annotated, Any, TypeVar

import msgspec
from aiohttp import web

from neon_services.control_plane.api.auditing import BODY, Auditing, only_looks, reveals
from neon_services.control_plane.api.authentication import identify
from neon_services.control_plane.api.authorization import CALLER, STATE, authorize
from neon_services.control_plane.api.typos import misspelled
from neon_services.control_plane.nodes.client import NodeError
from neon_services.control_plane.nodes.computes import Computes
from neon_services.control_plane.nodes.relocation import HOST_IS_FULL
from neon_services.control_plane.state.audit_log import Event
from neon_services.control_plane.state.log import ControlLog, Undecided
from neon_services.control_plane.state.model import Missing, Refused, State
from neon_services.control_plane.state.placement import NoRoom
from neon_services.ground.errors import CorruptionError
from neon_services.ground.http import json_response
from neon_services.ground.remote_storage import RemoteStorageError
from neon_services.ground.validation import about
from neon_services.protocols.api_errors import Cause, error_body

log = logging.getLogger(__name__)

B = TypeVar("B", bound=msgspec.Struct)
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

_IS_ADMITTED: web.RequestKey[bool] = web.RequestKey("is_admitted", bool)
_EVENT: web.RequestKey[Event] = web.RequestKey("audit_event", Event)
_IS_CACHED: web.RequestKey[bool] = web.RequestKey("state_is_cached", bool)
_MAY_BE_NEWER = (401, 403, 404)  # the key, the grant or the object may be in an entry that a slow bucket has yet to deliver
_CAUSES: dict[type[Exception], str] = {NoRoom: Cause.NO_CAPACITY, Undecided: Cause.WRITE_NOT_CONFIRMED}


class Access:
    """The middleware: who asks, and how errors look."""

    def __init__(
        self,
        computes: Computes,
        auditing: Auditing | None = None,
        key_uses: dict[str, float] | None = None,
        control_log: ControlLog | None = None,
    ) -> None:
        """Set up the access checks. With ``control_log``, a read-only request does not wait for an unreachable bucket."""
        self._log = control_log
        self._key_uses = {} if key_uses is None else key_uses
        self._computes = computes
        self._auditing = auditing

    @web.middleware
    async def middleware(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Check the key, give the handler the newest state, and turn every error into Neon's shape."""
        is_prompt = self._log is not None and self._log.number > 0 and only_looks(request)
        response = await self._answer(request, handler, is_prompt=is_prompt)
        if _IS_CACHED in request and response.status in _MAY_BE_NEWER:
            response = await self._answer(request, handler, is_prompt=False)
        if self._auditing and _EVENT in request:
            self._auditing.end(request[_EVENT], request, response, in_scope=_IS_ADMITTED in request)
        response.headers.update({"Cache-Control": "no-store", "X-Content-Type-Options": "nosniff"})
        return response

    def _admit(self, request: web.Request, state: State) -> None:
        caller = request[CALLER] = identify(request, state)
        if caller.key is not None:
            self._key_uses[caller.id] = caller.now
        if self._auditing and (event := self._auditing.event(request, state, caller.id)):
            request[_EVENT] = event
        authorize(request, state, caller)
        if self._auditing and _EVENT in request:
            self._auditing.begin(request[_EVENT], request)
        request[_IS_ADMITTED] = True

    def _makes_a_branch(self, request: web.Request) -> bool:
        """Return whether a known key asks for a new branch.

        Preparing a decision is billed as a write, so only a key that is known already may cause that.
        """
        resource = request.match_info.route.resource
        if self._log is None or request.method != "POST" or resource is None or not resource.canonical.endswith("/branches"):
            return False
        try:
            identify(request, self._log.state)
        except Refused:
            return False
        return True

    async def _state(self, request: web.Request, *, is_prompt: bool) -> State:
        if self._makes_a_branch(request):
            return await self._computes.state_to_decide()
        if self._log is not None and reveals(request):
            try:
                return await self._log.read()
            except RemoteStorageError as error:
                raise Refused(503, f"cannot read the bucket to check that your access is still valid: {error}") from error
        if self._log is None or not is_prompt:
            return await self._computes.newest_state()
        if await self._log.read_soon() is None:
            request[_IS_CACHED] = True
        return self._log.state

    async def _answer(self, request: web.Request, handler: Handler, *, is_prompt: bool) -> web.StreamResponse:
        try:
            request[STATE] = await self._state(request, is_prompt=is_prompt)
            self._admit(request, request[STATE])
            return await handler(request)
        except Refused as error:
            return _error(request, error.status, str(error), error.code)
        except Missing as error:
            return _error(request, 404, str(error), error.code)
        except web.HTTPException as error:
            return _error(request, error.status, f"{request.method} {request.path}: {error.reason}")
        except NodeError as error:
            log.warning("%s %s: %s", request.method, request.path, error)
            if error.status == 404 and error.may_pass:
                return _error(request, 503, "the project is not attached to its pageserver yet: try again in a few seconds")
            if error.may_pass:
                return _error(request, 503, str(error), Cause.NO_CAPACITY if error.status == HOST_IS_FULL else error.code)
            return _error(request, 422, error.reason, error.code)
        except (CorruptionError, NoRoom, RemoteStorageError, Undecided) as error:
            log.error("%s %s: %s", request.method, request.path, error)
            return _error(request, 503, str(error), _CAUSES.get(type(error), ""))
        except Exception as error:
            log.exception("%s %s", request.method, request.path)
            return _error(request, 500, f"internal error: {type(error).__name__}")


def _error(request: web.Request, status: int, message: str, code: str = "") -> web.Response:
    return json_response(error_body(status, message, code, request.headers.get("X-Request-ID", "")), status)


async def read_body(request: web.Request, kind: type[B]) -> B:
    """Decode the request's body, taking an absent one for an empty object. Raises Refused, which names the field."""
    try:
        content = await request.read() or b"{}"
        body = request[BODY] = msgspec.json.decode(content, type=kind)
        for name, meant in misspelled(body, msgspec.json.decode(content)):
            raise Refused(422, f"the body has the unknown field {name!r}: did you mean {meant!r}?")
        return body
    except msgspec.ValidationError as error:
        raise Refused(422, f"the body: {error}") from None
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Refused(400, f"the body is not JSON: {error}") from None


def query_number(request: web.Request, name: str, default: int, maximum: int) -> int:
    """Return a numeric query parameter. Raises Refused."""
    text = request.query.get(name)
    if text is None:
        return default
    if not text.isdecimal() or len(text) > len(str(maximum)) or not 1 <= int(text) <= maximum:
        raise Refused(422, f"query parameter {name!r} must be a number from 1 to {maximum}, not {text!r}")
    return int(text)


def query_flag(request: web.Request, name: str) -> bool:
    """Return a boolean query parameter, which defaults to false. Raises Refused."""
    text = request.query.get(name, "false")
    if text.lower() not in ("true", "false"):
        raise Refused(422, f"query parameter {name!r} must be true or false, not {text!r}")
    return text.lower() == "true"


def page_query(default: int, maximum: int) -> dict[str, Any]:
    """Return the query parameters of a list, for its description."""
    return {
        "cursor": Annotated[str, about("From the pagination of the previous page.")],
        "limit": Annotated[int, about(f"Page size, from 1 to {maximum}. Defaults to {default}.")],
    }


@functools.lru_cache(256)  # thousands of roles may have the time of their branch
def format_time(seconds: float) -> str:
    """Format a time as RFC 3339, in UTC."""
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def read_time(text: str, what: str, *, future: bool | None) -> float:
    """Parse a time into seconds since 1970. With ``future=None`` it may be in the past or the future. Raises Refused."""
    try:
        moment = datetime.fromisoformat(text)
        if moment.tzinfo is None:
            raise ValueError
        moment = moment.astimezone(UTC)  # in which 9999 may be over: then format_time() could not write it
    except (ValueError, OverflowError):
        raise Refused(422, f"{what} must be a time like 2026-12-17T15:00:00Z, not {text!r}") from None
    if future is not None and (moment.timestamp() > time.time()) != future:
        raise Refused(422, f"{what}: {text} is in the {'past' if future else 'future'}")
    return moment.timestamp()
