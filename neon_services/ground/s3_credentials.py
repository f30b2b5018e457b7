"""Temporary S3 credentials from a program: ``credential_process`` in the AWS credentials file.

botocore's own provider runs the program without a timeout while the client is made, so a credential service that is down would
keep a safekeeper from starting, although commits do not need the bucket. It also fails requests from ten minutes before the
expiry on. This one runs the program when a request needs it, and uses what it has until that expires.

Invariant: the program's standard output is in no message.
"""

import json
import logging
import math
import shlex
import subprocess
import threading
import time
from datetime import datetime

from botocore.credentials import CredentialProvider, Credentials, ReadOnlyCredentials

from neon_services.ground.errors import NeonError

log = logging.getLogger(__name__)

TIMEOUT_S = 20.0
#: The program runs again after half of the remaining lifetime, within these limits.
MIN_REFRESH_S, MAX_REFRESH_S = 1.0, 300.0


class NoCredentials(NeonError):
    """The program gave no credentials."""


def run_credential_process(command: str) -> tuple[ReadOnlyCredentials, float]:
    """The credentials, and their expiry in seconds since 1970. Raises NoCredentials."""
    try:
        done = subprocess.run(shlex.split(command), stdin=subprocess.DEVNULL, capture_output=True, timeout=TIMEOUT_S)
    except subprocess.TimeoutExpired:
        raise NoCredentials(f"credential_process did not end within {TIMEOUT_S:g} s") from None
    except (OSError, ValueError) as error:
        raise NoCredentials(f"credential_process cannot be run: {error}") from error
    if done.returncode:
        said = done.stderr.decode(errors="replace").strip()[-200:]
        raise NoCredentials(f"credential_process ended with status {done.returncode}: {said}")
    try:
        answer = json.loads(done.stdout)
        keys = ReadOnlyCredentials(answer["AccessKeyId"], answer["SecretAccessKey"], answer.get("SessionToken"))
        return keys, datetime.fromisoformat(answer["Expiration"]).timestamp() if answer.get("Expiration") else math.inf
    except (ValueError, TypeError, KeyError):
        raise NoCredentials(
            "credential_process must print a JSON object with AccessKeyId, SecretAccessKey and, for temporary credentials, "
            "SessionToken and Expiration (ISO 8601)"
        ) from None


class ProcessCredentials(Credentials):
    """Credentials from a program. botocore asks for them before each attempt at a request, from several threads."""

    def __init__(self, command: str) -> None:
        super().__init__("", "", method="custom-process")
        self._command = command
        self._lock = threading.Lock()
        self._keys: ReadOnlyCredentials | None = None
        self._expires_s = self._refresh_s = 0.0

    def get_frozen_credentials(self) -> ReadOnlyCredentials:
        """Return valid credentials, running the program again when they are due. Raises NoCredentials."""
        # while one thread waits for the program, the others go on with valid credentials
        if self._lock.acquire(blocking=time.time() >= self._expires_s):
            try:
                if time.time() >= self._refresh_s:
                    self._refresh()
            finally:
                self._lock.release()
        return self._keys

    def _refresh(self) -> None:
        try:
            self._keys, self._expires_s = run_credential_process(self._command)
        except NoCredentials as error:
            if time.time() >= self._expires_s:
                raise
            log.warning("%s; the previous credentials are used until they expire", error)
        now = time.time()
        self._refresh_s = now + min(max((self._expires_s - now) / 2, MIN_REFRESH_S), MAX_REFRESH_S)


class ProcessProvider(CredentialProvider):
    """A link in botocore's chain of providers."""

    METHOD = "neon-process"

    def __init__(self, command: str) -> None:
        super().__init__()
        self._command = command

    def load(self) -> Credentials:
        return ProcessCredentials(self._command)
