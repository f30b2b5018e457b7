"""The commands that show what was busy in a period, check a migration, and advise an index."""

import os
from argparse import Namespace
from collections.abc import Iterator
from datetime import datetime
from typing import Any

from .history import History
from .output import EXIT_INCOMPLETE, EXIT_PROBLEMS, Answer, printable, table
from .times import absolute, local_period

NULL = r"\N"
_ID_CHARACTERS, _TEXT_CHARACTERS = 6, 100
_STATUSES = {"pass": 0, "fail": EXIT_PROBLEMS}
_FIGURES = {"calls": ",", "mean_ms": ",.2f", "rows": ",", "pages": ","}


def _read(history: History, arguments: Namespace, kind: str, **query: str) -> Any:
    period = local_period(arguments.since, arguments.until, history.now)
    return history.get(kind, endpoint_id=arguments.endpoint_id, limit=arguments.limit, **period, **query)


def _ends(period: Any) -> tuple[datetime, datetime]:
    return datetime.fromisoformat(period["since"]).astimezone(), datetime.fromisoformat(period["until"]).astimezone()


def _seconds(*periods: Any) -> int:
    return round(sum((until - since).total_seconds() for since, until in map(_ends, periods)))


def _duration(*periods: Any) -> str:
    total = _seconds(*periods)
    parts = {"h": total // 3600, "min": total // 60 % 60, "s": total % 60}
    return " ".join(f"{count} {unit}" for unit, count in parts.items() if count) or "0 s"


def _span(period: Any, whole: Any) -> str:
    """Describe a part of a period, with its dates if the period has several."""
    first, last = _ends(whole)
    form = "%H:%M:%S" if first.date() == last.date() else "%Y-%m-%d %H:%M:%S"
    return " to ".join(moment.strftime(form) for moment in _ends(period))


def _text(statement: Any) -> str:
    text = " ".join(statement["text"].split()) or "(no text)"
    return text if len(text) <= _TEXT_CHARACTERS else f"{text[: _TEXT_CHARACTERS - 3]}..."


def _statements(entries: list[Any]) -> list[dict[str, str]]:
    """Return the last columns of a table. It has databases and roles only if they differ."""
    statements = [entry["statement"] for entry in entries]
    names = [name for name in ("database", "role") if len({one[name] for one in statements}) > 1]
    return [
        {"query": one["id"][:_ID_CHARACTERS], **{name: one[name] for name in names}, "statement": _text(one)}
        for one in statements
    ]


def _tree(pile_up: Any, whole: Any) -> Iterator[str]:
    for one in pile_up["sessions"]:
        who, depth = one["application"] or "a session", one["depth"]
        if one["count"] > 1:
            who = f"{one['count']} sessions" + f" of {who}" * bool(one["application"])
        lead = f"{'  ' * depth}{'which ' * (depth > 1)}blocked" if depth else f"{_span(pile_up, whole)} "
        state = f"pid {one['pid']}, {one['state']}" if one["pid"] else one["state"]
        yield printable(f"{lead} {who} ({state}): {_text(one['statement'])}")


def _answer(found: Any, parts: list[str], nothing: str, notes: list[str]) -> Answer:
    """Put the period before the parts, and its gaps and notes after them. ``nothing`` stands for empty parts."""
    since, until = (moment.isoformat(" ", "seconds") for moment in _ends(found))
    if gaps := found["gaps"]:
        nothing = "Nothing is known of this period." if _seconds(*gaps) >= _seconds(found) else f"Outside the gaps: {nothing}"
    lines = [f"gap: nothing is known of {_span(gap, found)} ({_duration(gap)})" for gap in gaps]
    lines += [f"note: {printable(note)}" for note in (*notes, *found["notes"])]
    heading = f"Endpoint {found['endpoint_id']}, from {since} to {until}"
    return Answer(found, "\n\n".join(filter(None, [heading, *(parts if any(parts) else [nothing]), "\n".join(lines)])))


def activity(history: History, arguments: Namespace) -> Answer:
    found = _read(history, arguments, "activity")
    rows = [
        {"backends": f"{one['backends']:.2f}", "seconds": f"{one['seconds']:,}", "wait": one["wait"], **statement}
        for one, statement in zip(found["busiest"], _statements(found["busiest"]), strict=True)
    ]
    parts = [table(rows, right=("backends", "seconds")), *("\n".join(_tree(one, found)) for one in found["pile_ups"])]
    suspended = [f"the endpoint was suspended for {_duration(*found['suspended'])} of this period"] * bool(found["suspended"])
    return _answer(found, parts, "No backend was busy.", suspended)


def _compared(query: Any) -> dict[str, str]:
    before = query["previous"]
    return {name: f"{query[name]:{form}} ({format(before[name], form) if before else '-'})" for name, form in _FIGURES.items()}


def queries(history: History, arguments: Namespace) -> Answer:
    found = _read(history, arguments, "queries", sort=arguments.sort)
    rows = [
        {"total_ms": f"{one['total_ms']:,.0f}", **_compared(one), **statement}
        for one, statement in zip(found["queries"], _statements(found["queries"]), strict=True)
    ]
    nothing = "No statement got slower." if arguments.sort == "slower" else "No finished statement is recorded."
    legend = [f"the figures in parentheses are those of the {_duration(found)} before"] * bool(rows)
    return _answer(found, [table(rows, right=("total_ms", *_FIGURES))], nothing, legend)


def _lines(text: str) -> str:
    return "\n".join(map(printable, text.rstrip("\n").split("\n")))


def check_migration(history: History, arguments: Namespace) -> Answer:
    body = {name: getattr(arguments, name) for name in ("database_name", "role_name", "limit", "locks_only", "statements_of")}
    body |= {name: absolute(getattr(arguments, name), history.now) for name in ("since", "until", "statements_since")}
    check = history.run("check", **body)["check"]
    text = check["markdown" if arguments.output == "markdown" else "text"]
    return Answer(check, _lines(text), _STATUSES.get(check["verdict"], EXIT_INCOMPLETE))


def advise(history: History, arguments: Namespace) -> Answer:
    body = {name: getattr(arguments, name) for name in ("statement", "database_name", "role_name")}
    values = arguments.values and [None if value == NULL else value for value in arguments.values]
    advice = history.run("advise", **body, values=values, password=os.environ.get("PGPASSWORD") or None)["advice"]
    return Answer(advice, _lines(advice["text"]))
