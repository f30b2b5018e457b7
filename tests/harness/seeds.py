"""The one source of seeds: no test draws one from the clock or the system, so a failure can be repeated.

``NEON_SEED=fresh`` draws one seed for the whole run, and ``NEON_SEED=NUMBER`` repeats that run. A seed that has found a fault
goes into kept_seeds.toml, and its test runs with it from then on.
"""

import os
import secrets
import tomllib
from pathlib import Path

FIXED = 1
#: Some C fuzzers read their seed as an int.
_LIMIT = 1 << 31
KEPT_PATH = Path(__file__).with_name("kept_seeds.toml")


def requested() -> int | None:
    """The seed that NEON_SEED asks for. A fresh one is drawn once, and child processes inherit it."""
    text = os.environ.get("NEON_SEED")
    if text == "fresh":
        text = os.environ["NEON_SEED"] = str(secrets.randbelow(_LIMIT))
    if text and not (text.isdecimal() and int(text) < _LIMIT):
        raise ValueError(f"NEON_SEED={text}: give 'fresh' or a number below {_LIMIT}")
    return int(text) if text else None


def current() -> int:
    """The seed of the test that is running."""
    seed = requested()
    return FIXED if seed is None else seed


def postgres_environment() -> dict[str, str]:
    """What gives the current seed to pgbench, which takes the clock otherwise, and to the SQL workloads."""
    return {"PGBENCH_RANDOM_SEED": str(current())}


def kept() -> dict[str, list[int]]:
    """The seeds that have found a fault, by test function."""
    return {test: [int(seed) for seed in found] for test, found in tomllib.loads(KEPT_PATH.read_text()).items()}
