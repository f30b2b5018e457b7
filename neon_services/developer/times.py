"""Turns the times of a command line into those of the API."""

import re
from datetime import UTC, datetime, time, timedelta

from .errors import ConfigError

_UNITS_S = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86400, "w": 7 * 86400}
_PART = re.compile(rf"([0-9]+(?:\.[0-9]+)?)({'|'.join(_UNITS_S)})")
_TIME_OF_DAY = re.compile("([0-9]{1,2}):([0-9]{2})(?::([0-9]{2}))?")


def _rfc3339(moment: datetime) -> str:
    return moment.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def absolute(text: str | None, now: datetime) -> str | None:
    """Return the time that lies a duration such as 1h30m before now. The API judges any other text. Raises ConfigError."""
    if not text or _PART.sub("", text):
        return text
    try:
        return _rfc3339(now - timedelta(seconds=sum(float(number) * _UNITS_S[unit] for number, unit in _PART.findall(text))))
    except OverflowError:
        raise ConfigError(f"{text} is too long ago") from None


def _local(text: str, now: datetime, after: datetime | None = None) -> datetime:
    try:
        if not (parts := _TIME_OF_DAY.fullmatch(text)):
            return datetime.fromisoformat(absolute(text, now) or "").astimezone()
        hour, minute, second = map(int, parts.groups("0"))
        # Without a zone, so that each day gets its own offset when the clocks have changed.
        same_day = datetime.combine((after or now).astimezone().date(), time(hour, minute, second))
        days = [(same_day + timedelta(days=shift)).astimezone() for shift in (-1, 0, 1)]
        return min(one for one in days if one > after) if after else max(one for one in days if one <= now)
    except (ValueError, OverflowError):
        raise ConfigError(f"{text!r} is not a time such as 1h, 03:10 or 2026-12-17T15:00:00Z") from None


def local_period(since: str | None, until: str | None, now: datetime) -> dict[str, str]:
    """Return the given ends of a period, which may be local times. Raises ConfigError.

    A time of day is the last such time. As the end of a period with a beginning, it is the first after that beginning.
    """
    first = _local(since, now) if since else None
    last = min(now, _local(until, now, first)) if until else None
    return {name: _rfc3339(moment) for name, moment in (("since", first), ("until", last)) if moment}
