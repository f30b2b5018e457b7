"""Encryption by the program ``age``."""

import contextlib
import shutil
import subprocess
from collections.abc import Generator, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import IO

from neon_services.ground.errors import ConfigError, NeonError


def _command(recipients: Sequence[str]) -> list[str]:
    return ["age", "--encrypt", *(f"--recipient={recipient}" for recipient in recipients)]


def _complaint(stderr: bytes) -> str:
    return stderr.decode(errors="replace").strip().partition("\n")[0]


def checked_recipients(recipients: Sequence[str], identity: Path | None) -> list[str]:
    """Validate the recipients, and return them sorted, with the public keys of an identity file. Raises ConfigError."""
    if not recipients and identity is None:
        return []
    if shutil.which("age") is None:
        raise ConfigError("encryption needs the program age: install the package of that name")
    if any("AGE-SECRET-KEY-" in recipient.upper() for recipient in recipients):  # age's message would quote it
        raise ConfigError("--encrypt-to takes a public key, not the secret one")
    found = set(recipients)
    if identity is not None:
        done = subprocess.run(["age-keygen", "-y", identity.absolute()], capture_output=True)
        if done.returncode:
            raise ConfigError(f"--identity: {_complaint(done.stderr)}")
        found.update(done.stdout.decode().split())
    done = subprocess.run(_command(sorted(found)), input=b"", capture_output=True)
    if done.returncode:
        raise ConfigError(f"--encrypt-to: {_complaint(done.stderr)}")
    return sorted(found)


def encrypted(chunks: Iterable[bytes], recipients: Sequence[str]) -> Generator[bytes, None, None]:
    """Yield the chunks encrypted, or unchanged without recipients. Raises NeonError, and what ``chunks`` raises."""
    if not recipients:
        yield from chunks
        return
    pipe = subprocess.PIPE
    with subprocess.Popen(_command(recipients), stdin=pipe, stdout=pipe, stderr=pipe) as age, ThreadPoolExecutor(1) as thread:
        assert age.stdin is not None and age.stdout is not None and age.stderr is not None
        feeding = thread.submit(_feed, chunks, age.stdin)
        with age.stdout:  # closing it ends age, and so the feeding, when the consumer gives up
            while chunk := age.stdout.read(1 << 20):
                yield chunk
        feeding.result()  # age takes a source that failed for one that ended
        if age.wait():
            raise NeonError(f"age ended with status {age.returncode}: {_complaint(age.stderr.read())}")


def _feed(chunks: Iterable[bytes], pipe: IO[bytes]) -> None:
    with contextlib.suppress(BrokenPipeError), pipe:  # age's status reports that
        for chunk in chunks:
            pipe.write(chunk)
