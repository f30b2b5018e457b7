"""The command of the performance page, with small databases."""

import subprocess

import pytest

from tests.manual import REPOSITORY, documented

pytestmark = pytest.mark.long


def test_the_benchmark_prints_its_figures():
    command = documented("python -m tests.majors --conda 15,17 tests.benchmarks.bench_major_upgrade", {"100": 1, "10000": 2})
    command += " --loads 1 --rounds 1"
    said = subprocess.check_output(command, shell=True, cwd=REPOSITORY, text=True, timeout=900)
    assert "upgrade of 2 MB, settled" in said and said.count("the pause of writes") == 4
