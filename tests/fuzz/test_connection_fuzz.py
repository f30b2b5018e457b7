"""C code that serves connections by itself, under random load: its drivers with sanitizers, bounded.

Mutated requests must not get a wrong page, nor get lost; sessions with random ends must lose nothing.
"""

import subprocess
from pathlib import Path

import pytest

from tests.harness import seeds


@pytest.mark.long
@pytest.mark.postgres
@pytest.mark.parametrize(
    ("driver", "load"),
    [
        ("pagestream_fuzz", "5000 inputs"),
        ("relay_fuzz", "2000 sessions"),
        ("kept_fuzz", "50000 streams"),
        ("data_rows_fuzz", "500000 results"),
    ],
)
def test_sanitizers_find_nothing(fuzzers: Path, driver: str, load: str) -> None:
    seed = seeds.current()
    print("seed", seed)
    fuzzed = subprocess.run([fuzzers / driver, str(seed), load.split()[0]], capture_output=True, text=True, timeout=300)
    assert fuzzed.returncode == 0, f"seed {seed}: {fuzzed.stderr[-5000:]}"
    assert fuzzed.stdout == f"{load}\n"
