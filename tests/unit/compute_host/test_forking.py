"""Programs that begin as a fork."""

import os
import subprocess
from typing import NoReturn

from neon_services.compute_host.forking import become, close_descriptors


def _write_to_nobody() -> int:
    reader, writer = os.pipe()
    os.close(reader)
    try:
        os.write(writer, b"x")
    except BrokenPipeError:
        return 7
    return 0


def _child() -> NoReturn:
    close_descriptors()
    become("child", _write_to_nobody, [], {})


def test_a_broken_connection_is_an_error_and_not_the_end() -> None:
    assert subprocess.run(["never executed"], preexec_fn=_child, check=False).returncode == 7
