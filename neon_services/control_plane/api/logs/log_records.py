"""The lines of an endpoint's log as the records of Neon's API. Pure."""

import re
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Annotated, Literal

import msgspec

from neon_services.ground.validation import about

Severity = Literal["trace", "debug", "info", "warn", "error", "fatal"]
#: As in OpenTelemetry.
SEVERITY_NUMBERS = {"trace": 1, "debug": 5, "info": 9, "warn": 13, "error": 17, "fatal": 21}

_SEVERITIES = {"WARNING": "warn", "ERROR": "error", "FATAL": "fatal", "PANIC": "fatal", "CRITICAL": "fatal", "DEBUG": "debug"}
_TIME = r"(?P<time>\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d\.\d+)"
_FORMATS = {
    "postgres": re.compile(
        rf"{_TIME} UTC \[(?P<pid>\d+)\] (?:user=(?P<role>.{{0,63}}?) db=(?P<database>.{{0,63}}?) )?"
        r"(?P<level>[A-Z]+):  (?P<message>.*)"
    ),
    "pgbouncer": re.compile(rf"{_TIME} UTC \[\d+\] (?P<level>[A-Z]+) (?P<message>.*)"),
    "compute_ctl": re.compile(rf"{_TIME}Z +(?P<level>[A-Z]+|---) (?P<message>.*)"),
}
_ATTRIBUTES = ("pid", "role", "database")
_SUPPLEMENTS = ("DETAIL", "HINT", "QUERY", "CONTEXT", "LOCATION", "STATEMENT")


class LogRecord(msgspec.Struct):
    timestamp: datetime
    message: Annotated[str, about("With Postgres's detail, hint, context and statement.")]
    source: Literal["pg_endpoint"]
    entity_id: Annotated[str, about("The endpoint.")]
    service_name: Annotated[str, about("postgres, pgbouncer or compute_ctl.")]
    severity_text: Annotated[str, about("DEBUG, INFO, WARN, ERROR or FATAL.")]
    severity_number: int
    attributes: Annotated[dict[str, str], about("Of Postgres: `pid`, and for a client's session `role` and `database`.")]


def _parse(line: str) -> tuple[datetime, str, str, dict[str, str], str] | None:
    for service, pattern in _FORMATS.items():
        if found := pattern.fullmatch(line):
            attributes = {name: value for name in _ATTRIBUTES if (value := found.groupdict().get(name))}
            try:
                time = datetime.fromisoformat(found["time"]).replace(tzinfo=UTC)
                return time, service, found["level"], attributes, found["message"]
            except ValueError:
                return None
    return None


def begins_before(lines: Iterable[str], moment: float) -> bool:
    """Return whether the first line that has a time is older than ``moment``."""
    first = next(filter(None, map(_parse, lines)), None)
    return first is not None and first[0].timestamp() < moment


def records_of(endpoint_id: str, lines: Iterable[str]) -> list[LogRecord]:
    """Parse log lines into records.

    A line without a time in UTC gets that of the record before it, and is left out if there is none.
    """
    entries: list[tuple[datetime, str, str, dict[str, str], list[str]]] = []
    for line in lines:
        parsed = _parse(line)
        if parsed and parsed[2] not in _SUPPLEMENTS:
            entries.append((*parsed[:4], [parsed[4]]))
        elif entries and parsed:
            entries[-1][4].append(f"{parsed[2]}:  {parsed[4]}")
        elif entries and line.startswith(("\t", " ")):
            entries[-1][4].append(line.removeprefix("\t"))
        elif entries:
            entries.append((entries[-1][0], entries[-1][1], "INFO", {}, [line]))
    records = []
    for time, service, level, attributes, parts in entries:
        severity = _SEVERITIES.get(level, "info")
        message, number = "\n".join(parts), SEVERITY_NUMBERS[severity]
        records.append(LogRecord(time, message, "pg_endpoint", endpoint_id, service, severity.upper(), number, attributes))
    return records
