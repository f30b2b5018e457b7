"""Ends the sessions of personal logins that have expired or were taken back. Postgres checks a password only at login."""

import logging
import time

from neon_services.compute.sessions import Session, column
from neon_services.protocols.personal_logins import PREFIX, SETTING, parse_setting

log = logging.getLogger(__name__)

_END = (
    "SELECT usename, pg_terminate_backend(pid) FROM pg_stat_activity"
    " WHERE starts_with(usename, %s) AND usename <> ALL(%s::name[])"
)


async def end_expired_sessions(session: Session) -> None:
    (text,) = await column(session, "SELECT current_setting(%s)", SETTING)
    valid = [name for name, until in parse_setting(text).items() if until > time.time()]
    for name in set(await column(session, _END, PREFIX, valid)):
        log.info("the personal login %s has ended: terminating its sessions", name)
