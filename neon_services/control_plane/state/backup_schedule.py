"""When scheduled snapshots are due, in UTC. Pure."""

import calendar
import math
from datetime import UTC, datetime

from neon_services.control_plane.state.model import Branch, Refused, ScheduleItem

_HOUR_S, _DAY_S = 3600, 86400
ITEMS_MAX = 10
RETENTION_MIN_S, RETENTION_DEFAULT_S, RETENTION_MAX_S = _HOUR_S, 35 * _DAY_S, 3660 * _DAY_S
#: The shortest time between two snapshots.
_PERIODS_S = {"hourly": _HOUR_S, "daily": _DAY_S, "weekly": 7 * _DAY_S, "monthly": 28 * _DAY_S, "yearly": 365 * _DAY_S}
_FIRST_MONDAY_S = 4 * _DAY_S


def _retention_s(item: ScheduleItem) -> int:
    return item.retention_seconds or RETENTION_DEFAULT_S


def check_schedule(schedule: list[ScheduleItem], branches_limit: int) -> None:
    """Raise Refused if the schedule is invalid or exceeds a limit."""
    if len(schedule) > ITEMS_MAX:
        raise Refused(422, f"a schedule has at most {ITEMS_MAX} entries, not {len(schedule)}")
    for number, item in enumerate(schedule):
        if item.frequency not in _PERIODS_S:
            raise Refused(422, f"schedule[{number}].frequency must be one of {', '.join(_PERIODS_S)}, not {item.frequency!r}")
        for name, value, least, most in (
            ("hour", item.hour, 0, 23),
            ("day", item.day, 1, 7 if item.frequency == "weekly" else 31),
            ("month", item.month, 1, 12),
            ("retention_seconds", item.retention_seconds, RETENTION_MIN_S, RETENTION_MAX_S),
        ):
            if value is not None and not least <= value <= most:
                raise Refused(422, f"schedule[{number}].{name} must be from {least} to {most}, not {value}")
    if (kept := sum(math.ceil(_retention_s(item) / _PERIODS_S[item.frequency]) for item in schedule)) >= branches_limit:
        limit = f"a project may have {branches_limit} branches and snapshots"
        raise Refused(422, f"this schedule keeps up to {kept} snapshots, and {limit}: lower retention_seconds")


def last_due(item: ScheduleItem, now: float) -> float:
    """Return the latest time up to now at which the entry was due. A month that lacks the day uses its last one."""
    hour, day = item.hour or 0, item.day or 1
    if item.frequency in ("hourly", "daily", "weekly"):
        first = _FIRST_MONDAY_S + (day - 1) * _DAY_S + hour * _HOUR_S
        return int(now) - (int(now) - first) % _PERIODS_S[item.frequency]
    this_year = datetime.fromtimestamp(now, UTC).year
    times = (
        datetime(year, month, min(day, calendar.monthrange(year, month)[1]), hour, tzinfo=UTC).timestamp()
        for year in (this_year, this_year - 1)
        for month in (range(12, 0, -1) if item.frequency == "monthly" else [item.month or 1])
    )
    return next(moment for moment in times if moment <= now)


def due_retention_s(branch: Branch, now: float) -> int:
    """Return the retention of the single snapshot that covers all times due since the last one, or 0 if none is due."""
    return max((_retention_s(item) for item in branch.schedule if last_due(item, now) > branch.scheduled_until), default=0)
