"""The commands that list, show and undo transactions, and compare data."""

import json
import os
import re
import sys
from argparse import Namespace
from typing import Any

from .errors import ConfigError, NeonError
from .history import History
from .output import Result, printable, tell
from .times import absolute

_KINDS = ("inserted", "updated", "deleted")
_UNDO_OPTIONS = ("columns", "except_columns", "skip_conflicts", "confirm", "fire_triggers", "apply", "trial", "in_batches")
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")


def _ask(history: History, arguments: Namespace, kind: str, **body: Any) -> Any:
    body |= {"database_name": arguments.database_name, "tables": arguments.table, "limit": arguments.limit}
    return history.run(kind, role_name=getattr(arguments, "role_name", None), **body)


def _period(history: History, arguments: Namespace) -> dict[str, str]:
    return {name: text for name in ("since", "until") if (text := absolute(getattr(arguments, name), history.now))}


def _counts(table: Any) -> str:
    parts = [f"{table[kind]} {kind}" for kind in _KINDS if table[kind]]
    return f"{table['table']}: {', '.join(parts + ['dropped, truncated or rewritten'] * table.get('replaced', False))}"


def _images(row: Any, arguments: Namespace) -> dict[str, Any]:
    if arguments.output == "json":
        return dict(row)
    return {side: image and json.dumps(image, ensure_ascii=False) for side, image in row.items()}


def _rows(report: Any, arguments: Namespace) -> Result:
    rows = [{"table": table["table"], **_images(row, arguments)} for table in report["tables"] for row in table["rows"]]
    total = sum(table[kind] for table in report["tables"] for kind in _KINDS)
    message = f"Showing {len(rows)} of {total} changed rows." if total else "No compared row has changed in this database."
    return Result(rows, message, notes=[*map(_counts, report["tables"]), *report["notes"]])


def transactions(history: History, arguments: Namespace) -> Result:
    period = _period(history, arguments)
    report = _ask(history, arguments, "transactions", **period)
    rows = report["transactions"]
    for row in rows if arguments.output != "json" else ():
        del row["xid"]
        row["rows"], row["tables"] = f"{row['rows']}{'+' * row.pop('partial')}", "; ".join(map(_counts, row.pop("tables")))
    message = ""
    if not rows:
        where = f"{', '.join(arguments.table or ['a table'])} in {arguments.database_name or 'the first database'}"
        when = f"from {period['since']} to" if "since" in period else "in the hour before"
        message = f"No transaction has written to {where} {when} {period.get('until', 'now')}."
    elif len(rows) == arguments.limit:
        message = f"Showing only the {len(rows)} largest. There may be more: raise --limit, or shorten the period."
    return Result(rows, message, notes=report["notes"])


def _conflict(one: Any, arguments: Namespace) -> dict[str, Any]:
    images = one["row"] | {"present": one.get("present")}
    if arguments.output == "json":
        return {"table": one["table"], "conflict": one["reason"], **images, "columns": one.get("columns", [])}
    shown = _images(images, arguments)
    reason = f"{', '.join(one['columns'])} changed since" if one.get("columns") else one["reason"]
    return {
        "table": one["table"],
        "conflict": reason,
        "old": shown["before"],
        "mistaken": shown["after"],
        "present": shown["present"],
    }


def _undone(table: Any) -> str:
    columns = f" (columns {', '.join(table['columns'])})" * bool(table["columns"])
    rest = {"undone": table["undone"], "already undone": table["already_undone"], "with conflicts": table["skipped"]}
    return f"{_counts(table)}{columns}; {', '.join(f'{count} {what}' for what, count in rest.items() if count)}"


def _fixed_period(history: History, arguments: Namespace) -> dict[str, str]:
    """Return the period of an undo. Raises ConfigError if a second run of the command would undo other writes."""
    period = _period(history, arguments)
    if any(text != getattr(arguments, name) for name, text in period.items()):
        fixed = " ".join(f"--{name} {text}" for name, text in period.items())
        if arguments.apply:
            raise ConfigError(f"--apply needs a period that a second run cannot shift: use {fixed}")
        tell(f"To apply the undo of this period, use {printable(fixed)}")
    return period


def undo(history: History, arguments: Namespace) -> Result | None:
    """Run the undo command.

    Without --apply or --try, only SQL goes to standard output, so that it can be saved or piped.
    """
    options = {"transaction_ids": arguments.id[1:], "transaction_id": next(iter(arguments.id), None)}
    options |= {name: getattr(arguments, name) for name in _UNDO_OPTIONS} | _fixed_period(history, arguments)
    is_live = arguments.apply or arguments.trial
    options |= {"password": os.environ.get("PGPASSWORD")} if is_live else {}
    report = _ask(history, arguments, "undo", **{name: value for name, value in options.items() if value})
    rows, count = [_conflict(one, arguments) for one in report["conflicts"]], report["conflict_count"]
    notes = report["notes"] + [f"{len(rows)} of {count} conflicts are listed: --limit shows up to 10000"] * (len(rows) < count)
    problem = "" if report.get("sql") or (is_live and report["undo"]) else "there is no row that can be undone"
    if ("applied_to" if is_live else "sql") not in report:
        problem = f"{count} rows have conflicts: resolve them, or leave them out with --skip-conflicts"
    if is_live and problem:
        return Result(rows, "Nothing was changed.", [problem], notes)
    if is_live:
        done = f"Undid {sum(table['undone'] for table in report['undo'])} rows, and skipped {count},"
        where = f"on the new branch {report['applied_to']}, which expires in a day" if arguments.trial else "on the branch"
        return Result(rows, f"{done} {where}.", notes=[*map(_undone, report["undo"]), *notes])
    if arguments.output == "json":
        return Result(rows, report.get("sql", ""), [problem] * bool(problem), notes)
    if text := Result(rows, notes=notes).as_text():
        tell(text)
    if problem:
        raise NeonError(problem)
    if sys.stdout.isatty() and _CONTROL.search(report["sql"]):  # escaped, it would be other SQL
        raise NeonError("the SQL has control characters, which a terminal would act on: redirect it to a file")
    sys.stdout.buffer.write(report["sql"].encode())  # the SQL declares UTF-8, whatever the locale is
    return None


def diff(history: History, arguments: Namespace) -> Result:
    prefixes = {"since": "base_", "until": ""}
    body = {prefixes[end] + ("lsn" if "/" in text else "timestamp"): text for end, text in _period(history, arguments).items()}
    base = arguments.base and history.branch_id(arguments.base)
    return _rows(_ask(history, arguments, "diff", base_branch_id=base, **body), arguments)


def show(history: History, arguments: Namespace) -> Result:
    return _rows(_ask(history, arguments, "transaction", transaction_id=arguments.id), arguments)
