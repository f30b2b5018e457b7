"""The errors of ``/api/v2``, which the control plane and the proxy in front of it both send.

The codes are on the wire: never change one.
"""

import re
import uuid
from enum import StrEnum
from typing import Annotated, TypedDict

from neon_services.ground.validation import about

_REQUEST_ID = re.compile(r"[\w.-]{1,100}")


class Cause(StrEnum):
    """Codes that tell errors of one status apart."""

    ROUTE_NOT_FOUND = "ROUTE_NOT_FOUND"
    PROJECT_NOT_FOUND = "PROJECT_NOT_FOUND"
    BRANCH_NOT_FOUND = "BRANCH_NOT_FOUND"
    ENDPOINT_NOT_FOUND = "ENDPOINT_NOT_FOUND"
    ROLE_NOT_FOUND = "ROLE_NOT_FOUND"
    DATABASE_NOT_FOUND = "DATABASE_NOT_FOUND"
    SNAPSHOT_NOT_FOUND = "SNAPSHOT_NOT_FOUND"
    OPERATION_NOT_FOUND = "OPERATION_NOT_FOUND"
    BRANCH_ALREADY_EXISTS = "BRANCH_ALREADY_EXISTS"
    BRANCH_IS_DEFAULT = "BRANCH_IS_DEFAULT"
    BRANCH_IS_PROTECTED = "BRANCH_IS_PROTECTED"
    BRANCH_HAS_CHILDREN = "BRANCH_HAS_CHILDREN"
    HISTORY_NOT_RETAINED = "HISTORY_NOT_RETAINED"
    PROJECTS_LIMIT_EXCEEDED = "PROJECTS_LIMIT_EXCEEDED"
    BRANCHES_LIMIT_EXCEEDED = "BRANCHES_LIMIT_EXCEEDED"
    NO_CAPACITY = "NO_CAPACITY"
    WRITE_NOT_CONFIRMED = "WRITE_NOT_CONFIRMED"


#: The code of an error that has no more specific one.
CODE_OF_STATUS = {
    400: "BAD_REQUEST",
    401: "UNAUTHORIZED",
    403: "FORBIDDEN",
    404: "NOT_FOUND",
    409: "CONFLICT",
    412: "PASSWORD_UNKNOWN",
    413: "BODY_TOO_LARGE",
    422: "INVALID_REQUEST",
    423: "LOCKED",
    500: "INTERNAL_ERROR",
    501: "NODE_TOO_OLD",
    502: "OUTCOME_UNKNOWN",
    503: "UNAVAILABLE",
}


class Error(TypedDict):
    message: Annotated[str, about("For people. Programs use the status and the code.")]
    code: Annotated[str, about("Never empty. api.md lists the codes; treat an unknown one by its status.")]
    request_id: Annotated[str, about("The request's X-Request-ID header, or a random ID.")]


def error_body(status: int, message: str, code: str = "", request_id: str = "") -> Error:
    """Return the body of an API error. The client's ``request_id`` is replaced unless it is safe to repeat."""
    return Error(
        request_id=request_id if _REQUEST_ID.fullmatch(request_id) else str(uuid.uuid4()),
        code=code or CODE_OF_STATUS.get(status) or CODE_OF_STATUS[status // 100 * 100],
        message=message,
    )
