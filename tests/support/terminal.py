"""An operator at a terminal."""

import errno
import os
import pty
import re
import select
import subprocess
from collections.abc import Mapping
from pathlib import Path

_SILENCE_S = 180


def converse(command: str, answers: Mapping[str, str], directory: Path, environment: Mapping[str, str]) -> tuple[int, str]:
    """Run a shell command and type each answer after its prompt, a pattern. Its exit status, and all that it has printed."""
    terminal, device = pty.openpty()
    streams = {"stdin": device, "stdout": device, "stderr": device}
    with (
        subprocess.Popen(
            ["bash", "-ec", command], cwd=directory, env=environment, start_new_session=True, **streams
        ) as running,
        open(terminal, "r+b", 0) as screen,
    ):
        os.close(device)
        said, left = b"", list(answers.items())
        while True:
            assert select.select([screen], [], [], _SILENCE_S)[0], f"{command} hangs after: {said[-1000:]!r}"
            try:
                said += screen.read(4096)
            except OSError as error:
                if error.errno != errno.EIO:  # how a terminal says that the program has closed it
                    raise
                assert not left, f"{command} has not asked for {left[0][0]}: {said[-3000:]!r}"
                return running.wait(), said.decode()
            if left and re.search(rf"{left[0][0]}[^\n]*: $".encode(), said):
                screen.write(f"{left.pop(0)[1]}\n".encode())
