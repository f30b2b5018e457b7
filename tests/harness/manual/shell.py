"""A terminal on this machine for commands of the manual."""

import contextlib
import os
import shlex
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

from neon_services.local.processes import SCRIPTS


class Shell:
    """Runs commands in one directory, with the project's programs on the PATH. ``sudo`` changes no user here."""

    def __init__(self, directory, **environment):
        self.directory = Path(directory)
        self._programs = self.directory / ".programs"
        self._programs.mkdir(parents=True, exist_ok=True)
        self.environment = os.environ | {"PATH": f"{self._programs}:{SCRIPTS}:{os.environ['PATH']}", **environment}
        self.install("sudo", "env")

    def install(self, name, *argv):
        """Have a program of that name, which runs ``argv`` with its own arguments behind it."""
        (self._programs / name).write_text(f'#!/bin/sh\nexec {shlex.join(map(str, argv))} "$@"\n')
        (self._programs / name).chmod(0o755)

    def _options(self, command):
        return {"args": ["bash", "-o", "pipefail", "-c", command], "cwd": self.directory, "env": self.environment, "text": True}

    def run(self, command, status=0, timeout=300, **options):
        """What it prints; on stderr, too, if it is expected to fail."""
        done = subprocess.run(**self._options(command), input="", capture_output=True, timeout=timeout, **options)
        assert done.returncode == status, f"{command} ended with {done.returncode}:\n{done.stdout[-3000:]}{done.stderr[-3000:]}"
        return done.stdout + (done.stderr if status else "")

    @contextlib.contextmanager
    def background(self, command) -> Iterator[subprocess.Popen]:
        """It runs until the block ends."""
        with subprocess.Popen(**self._options(command), stdout=subprocess.PIPE, start_new_session=True) as process:
            try:
                yield process
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
