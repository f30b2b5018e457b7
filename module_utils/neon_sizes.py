"""The size that ``compute_units: auto`` gives an endpoint."""

from __future__ import annotations

from typing import Any

AUTO = "auto"
_UNIT_BYTES = 4 << 30
_UNITS_MIN, _UNITS_MAX = 0.25, 56


def fitting_size(hosts: list[dict[str, Any]]) -> tuple[float, float]:
    """Return the minimum and maximum compute units that fit each of these compute hosts.

    The minimum is half of what a host can guarantee, so that it has room for the endpoints of a host that fails. The
    maximum lets the endpoint use all cores, and at least three quarters of the memory.
    """
    lows, highs = [], []
    for host in hosts:
        cores, memory = int(host["cores"]), int(host["memory_bytes"]) / _UNIT_BYTES
        lows.append((float(host.get("guaranteed_units", 0)) or min(cores, memory)) / 2)
        highs.append(max(cores, memory * 3 / 4))
    return _in_quarters(min(lows + highs)), _in_quarters(min(highs))


def _in_quarters(units: float) -> float:
    return min(max(round(units * 4) / 4, _UNITS_MIN), _UNITS_MAX)
