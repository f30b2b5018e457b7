"""The base class of a follower's tasks."""

import abc
import logging
import os
from pathlib import Path

from neon_services.protocols.follow import TEXT_MAX, Order, Report, State, Verify

log = logging.getLogger(__name__)

APPLICATION_NAME = "neon_follow"
SYNC_PATIENCE_S = 2.0
#: The role's own settings must not end our commands, and none of them may queue behind the application's locks.
_OPTIONS = (
    "-c statement_timeout=0 -c lock_timeout=2s -c default_transaction_read_only=off -c idle_in_transaction_session_timeout=0"
    " -c idle_session_timeout=0"
)
_SYSTEM_CERTIFICATES = "/etc/ssl/certs/ca-certificates.crt"  # libpq knows the word only from version 16 on

Login = dict[str, str]


def write_secret(path: Path, text: str) -> str:
    """Replace a file atomically with one that only this user can read, and return its path."""
    staged = path.with_name(f"{path.name}.new")
    with open(os.open(staged, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600), "w") as file:
        file.write(text)
    return str(staged.rename(path))


def some(names: list[str], most: int = 5) -> str:
    """Join the first few names for a message, and count the rest."""
    return ", ".join(names[:most]) + (f" and {len(names) - most} more" if len(names) > most else "")


class Follower(abc.ABC):
    """Carries out one order."""

    def __init__(self, order: Order, directory: Path) -> None:
        """Prepare the order. ``directory`` is for files that no other user may read."""
        self.order, self.directory = order, directory
        self._report = Report()
        given = order.login
        shared = {"user": given.user, "password": given.password, "dbname": given.dbname, "sslmode": given.sslmode}
        shared |= {"application_name": APPLICATION_NAME, "connect_timeout": "5", "options": _OPTIONS}
        shared |= {"keepalives_idle": "10", "keepalives_interval": "5", "tcp_user_timeout": "30000"}
        if certificates := given.sslrootcert:
            is_system = certificates == "system"
            shared["sslrootcert"] = (
                _SYSTEM_CERTIFICATES if is_system else write_secret(directory / "neon.source.crt", certificates)
            )
        #: libpq's parameters, by HOST:PORT.
        self.logins: dict[str, Login] = {
            f"{host}:{port}": {name: value for name, value in shared.items() if value} | {"host": host, "port": str(port)}
            for host, port in given.addresses()
        }

    @property
    def primary_login(self) -> Login:
        """Return connection parameters that reach whichever host is the primary."""
        logins = list(self.logins.values())
        addresses = {name: ",".join(login[name] for login in logins) for name in ("host", "port")}
        return logins[0] | addresses | {"target_session_attrs": "primary"}

    @abc.abstractmethod
    async def run(self) -> None:
        """Do the follower's task until it is done or cancelled. After NeonError or OSError this is called again."""

    def report(self) -> Report:
        return self._report

    async def answer(self, question: str) -> tuple[str, list[str]]:
        """Return the obstacle and the warnings for a question of ``protocols.follow.Request``."""
        return self._report.message or "the first copy is not complete", []

    def verify(self, wish: Verify) -> None:  # noqa: B027 - a physical follower has the source's own pages
        """Begin a comparison of rows, unless one runs."""

    async def close(self) -> None:  # noqa: B027
        """End the work that goes on between calls of ``run``."""

    def say(self, state: State, message: str = "", *, is_final: bool = False) -> None:
        if self._report.is_final:
            return
        if (state, message[:TEXT_MAX]) != (self._report.state, self._report.message):
            log.log(logging.WARNING if message else logging.INFO, "the follower is %s%s", state, message and f": {message}")
        self._report.state, self._report.message, self._report.is_final = state, message[:TEXT_MAX], is_final
