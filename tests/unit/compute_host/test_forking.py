"""Programs that begin as a fork."""

import os
import subprocess
import sys
from typing import NoReturn

import pytest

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


_READ_IN_A_CHILD = """
import gc, os, resource
from neon_services.compute_host.forking import share_objects

rows = [{f"key {number}": (str(number), [number])} for number in range(50_000)]
share_objects()
if os.fork() == 0:
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    total = sum(len(key) + len(text) + numbers[0] for row in rows for key, (text, numbers) in row.items())
    gc.collect()
    print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before, total)
else:
    os.wait()
"""


@pytest.mark.skipif(sys.version_info < (3, 12), reason="immortal objects came with Python 3.12")
def test_a_child_reads_shared_objects_without_copying_their_pages() -> None:
    faults, total = map(int, subprocess.check_output([sys.executable, "-c", _READ_IN_A_CHILD]).split())
    assert total == sum(4 + 2 * len(str(number)) + number for number in range(50_000))
    assert faults < 1000, "the objects fill 5,000 pages"
