"""The errors for clients that get no session. They have Neon's wording, because people search for it."""

from neon_services.ground.error_codes import ErrorCode
from neon_services.ground.errors import NeonError

#: Clients see no other code than a SQLSTATE. 53400 is configuration_limit_exceeded.
SQLSTATE_OF_CODE: dict[str, str] = {ErrorCode.TOO_MANY_PAST_READS: "53400"}
#: After an error with any other SQLSTATE, libpq tries no further host of its list, and pg_isready calls the server ready.
CANNOT_CONNECT_NOW = "57P03"


class Refusal(NeonError):
    """The refusal of a client's session. The message is for the client, and ``kind`` labels the metric."""

    def __init__(self, message: str, kind: str, sqlstate: str = "XX000", *, code: str = "") -> None:
        super().__init__(message, code=code)
        self.kind = kind
        self.sqlstate = sqlstate


def no_endpoint() -> Refusal:
    """Return the refusal for a client that names no endpoint in any of the supported ways."""
    return Refusal(
        "Endpoint ID is not specified. Either please upgrade the postgres client library (libpq) for SNI support or pass the"
        " endpoint ID (first part of the domain name) as a parameter: '?options=endpoint%3D<endpoint-id>'.",
        "no_endpoint",
    )


def inconsistent_names(host: str, option: str) -> Refusal:
    """Return the refusal for a host name and an option that name different endpoints."""
    return Refusal(f"Inconsistent project name inferred from SNI ('{host}') and project option ('{option}').", "no_endpoint")


def branch_and_endpoint() -> Refusal:
    """Return the refusal for a client that names both a branch and an endpoint, which could differ."""
    return Refusal("The connection string names both a branch and an endpoint: leave one of them out.", "no_endpoint")


def no_default_project() -> Refusal:
    """Return the refusal for a branch's name without a default project. Such names are unique only within a project."""
    return Refusal("This server has no default project, so branch=NAME selects nothing: name an endpoint.", "no_endpoint")


def insecure() -> Refusal:
    """Return the refusal for a client that does not use TLS."""
    return Refusal("connection is insecure (try using `sslmode=require`)", "insecure")


def from_control_plane(status: int, message: str, code: str = "") -> Refusal:
    """Convert the control plane's error response to a refusal."""
    known = {404: "endpoint cannot be found", 406: "endpoint is disabled"}
    text = known.get(status) or (message if status in (400, 422, 501) and message else "endpoint is temporarily unavailable")
    kind = "no_endpoint" if status in known else "control_plane"
    sqlstate = SQLSTATE_OF_CODE.get(code, "XX000" if status == 400 else CANNOT_CONNECT_NOW)
    return Refusal(f"Control plane request failed: {text}", kind, sqlstate, code=code)


def wrong_password(role: str) -> Refusal:
    """Return the refusal of a wrong password, in Postgres's words."""
    return Refusal(f'password authentication failed for user "{role}"', "user", "28P01")


def no_compute() -> Refusal:
    """Return the refusal for a compute that should be running but cannot be reached."""
    return Refusal("Couldn't connect to compute node", "compute", CANNOT_CONNECT_NOW)


def address_not_allowed(address: str) -> Refusal:
    """Return the refusal for an address that the project's allow list lacks."""
    return Refusal(
        f"This IP address {address} is not allowed to connect to this endpoint. Please add it to the allowed list in the"
        " project's settings.",
        "address_not_allowed",
    )


def too_many_for_endpoint() -> Refusal:
    """Return the refusal for a client beyond the endpoint's limits."""
    return Refusal("Too many connections to this endpoint. Please try again later.", "limit", "53300")


def too_many_from_address() -> Refusal:
    """Return the refusal for a client beyond the limits of its address."""
    return Refusal("Too many connections from this address. Please try again later.", "limit", "53300")
