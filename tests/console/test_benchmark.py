"""The benchmark runs as the manual gives it."""

import subprocess

import pytest

from tests.manual import REPOSITORY, documented

pytestmark = [pytest.mark.long]


def test_the_benchmark_prints_its_rows():
    command = documented("python -m tests.benchmarks.bench_console", {"1000": 3})
    printed = subprocess.check_output(f"{command} --rows 1000", shell=True, cwd=REPOSITORY, text=True)
    assert "1,000 rows in the editor" in printed and "the tree of 3 branches" in printed
