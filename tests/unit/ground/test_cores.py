import os

import pytest

from neon_services.ground.cores import usable_cores


@pytest.mark.parametrize(("text", "expected"), [("", 3), ("1", 1), ("32", 32)])
def test_the_variable_overrides_the_affinity(monkeypatch, text, expected):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 2, 5})
    monkeypatch.setenv("NEON_CORES", text)
    assert usable_cores() == expected


@pytest.mark.parametrize("text", ["0", "-1", "2.5", "many", "5000"])
def test_a_bad_value_is_named(monkeypatch, text):
    monkeypatch.setenv("NEON_CORES", text)
    with pytest.raises(SystemExit, match=f"NEON_CORES is '{text}': set it to a whole number"):
        usable_cores()
