"""Logging a client in with the password that it shows to us: when the compute cannot ask it itself."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import ExitStack

from neon_services.ground.errors import NeonError, ProtocolViolation
from neon_services.protocols import pgwire
from neon_services.protocols.scram import Keys
from neon_services.proxy import refusals
from neon_services.proxy.computes import Computes, connect_in_clear
from neon_services.proxy.control_plane import Compute
from neon_services.proxy.https.sql_session import SqlSession, log_in
from neon_services.proxy.naming import Startup, Target
from neon_services.proxy.refusals import Refusal

log = logging.getLogger(__name__)

_MAX_PASSWORD_BYTES = 16 * 1024


async def read_password(read: Callable[[int], Awaitable[bytes]]) -> str:
    """Read the client's PasswordMessage through ``read``, and return the password. Raises ProtocolViolation."""
    return pgwire.cstring(await read_response(read))


async def read_response(read: Callable[[int], Awaitable[bytes]]) -> bytes:
    """Read the body of the client's answer to any authentication request. Raises ProtocolViolation."""
    head = await read(5)
    length = int.from_bytes(head[1:], "big")
    if head[:1] != b"p" or not 5 <= length <= _MAX_PASSWORD_BYTES:
        raise ProtocolViolation("expected a password message")
    return await read(length - 4)


async def begin_session(
    computes: Computes, target: Target, address: str, startup: Startup, password: str
) -> tuple[SqlSession, Callable[[], None]]:
    """Open the session that the client asked for, and return it with the function that frees its slot. Raises Refusal."""

    held = ExitStack()

    async def connect(compute: Compute) -> SqlSession:
        if compute.direct_port is None:
            return await log_in_as_asked(compute, startup, password)
        (await connect_in_clear(compute)).abort()  # a sleeping endpoint has no verifier, and is woken when this fails
        verifier = await computes.verifier(compute, startup.role)
        if verifier is None:
            with ExitStack() as place:
                place.callback(computes.take_session(target.endpoint, pooled=False))
                direct = await log_in_as_asked(compute.direct, startup, password)
                held.push(place.pop_all())
                return direct
        keys = await asyncio.to_thread(verifier.keys_of, password)
        if keys is None:
            raise refusals.wrong_password(startup.role)
        return await log_in_as_asked(compute, startup, keys)

    session, leave = await computes.reach(target, address, connect)
    held.callback(leave)
    held.callback(computes.moves.watch(session.compute, session.abort))
    return session, held.close


async def log_in_as_asked(compute: Compute, startup: Startup, password: str | Keys) -> SqlSession:
    """Log in with a client's startup parameters and password.

    Raises Refusal, or OSError if the compute cannot be reached.
    """
    asked = startup.plain.parameters
    parameters = {name.decode("utf-8", "replace"): value.decode("utf-8", "replace") for name, value in asked.items()}
    parameters.setdefault("database", parameters.get("user", ""))
    try:
        return await log_in(compute, parameters, password)
    except pgwire.ServerError as error:
        raise Refusal(str(error), "user", error.sqlstate) from error
    except NeonError as error:
        log.warning("logging in at %s:%d: %s", compute.host, compute.port, error)
        raise refusals.no_compute() from error


def greeting(session: SqlSession) -> bytes:
    """Return the messages that a client gets after a successful login."""
    return pgwire.AUTHENTICATION_OK + session.greeting + pgwire.READY_FOR_QUERY
