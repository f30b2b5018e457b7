"""Durations as Neon's options and config files write them: ``5000ms``, ``1.5s``, ``1h 30m``, ``7 days``."""

import functools
import re

from neon_services.ground.errors import ConfigError

_NAMES = {
    1e-6: "us",
    0.001: "ms",
    1: "s sec secs second seconds",
    60: "m min mins minute minutes",
    3600: "h hr hrs hour hours",
    86_400: "d day days",
    604_800: "w week weeks",
}
_SECONDS = {name: seconds for seconds, names in _NAMES.items() for name in names.split()}
_PART = re.compile(r"(\d{1,20}(?:\.\d+)?)\s*([a-z]+)\s*")
_WHOLE = re.compile(f"(?:{_PART.pattern})+")
_EXAMPLES = "(for example 500ms, 1.5s, 10m, 1h 30m or 7 days)"


@functools.lru_cache(maxsize=256)
def parse_duration(text: str) -> float:
    """A duration in seconds. Raises ValueError that quotes the text."""
    parts = _PART.findall(text) if _WHOLE.fullmatch(text.strip()) else []
    if not parts or any(unit not in _SECONDS for _, unit in parts):
        raise ValueError(f"not a duration: {text!r} {_EXAMPLES}")
    return sum(float(number) * _SECONDS[unit] for number, unit in parts)


def parse_duration_ms(text: str, *, what: str) -> int:
    """A duration in milliseconds. Raises ConfigError naming the option (``what``) and the text."""
    try:
        return round(parse_duration(text) * 1000)
    except ValueError:
        raise ConfigError(f"{what}: {text!r} is not a duration {_EXAMPLES}") from None
