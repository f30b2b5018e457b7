"""The commands that list, show and undo transactions, and compare data."""

import json
import os
import signal
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Callable
from typing import Any
from urllib.parse import quote

from neon_services.admin.cluster import Cluster
from neon_services.admin.output import Result, printable
from neon_services.admin.progress import Progress
from neon_services.ground.errors import NeonError

_KINDS = ("inserted", "updated", "deleted")
_INTERRUPTS = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)
_UNDO_OPTIONS = (
    "since",
    "until",
    "columns",
    "except_columns",
    "skip_conflicts",
    "confirm",
    "fire_triggers",
    "apply",
    "trial",
    "in_batches",
)


def _ask(cluster: Cluster, arguments: Namespace, kind: str, **body: Any) -> Any:
    cluster.require_control_plane()
    path = f"/control/v1/history/{cluster.tenant(arguments.name).project_id}/{quote(arguments.branch, safe='')}"
    body |= {"database_name": arguments.database, "tables": arguments.table, "limit": arguments.limit}
    body |= {"role_name": arguments.role} if "role" in arguments else {}
    progress, shown = Progress(), ""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that it cancels the job
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # as by nohup
        signal.signal(signal.SIGHUP, signal.default_int_handler)
    job: Any = {"state": "failed"}
    try:
        signal.pthread_sigmask(signal.SIG_BLOCK, _INTERRUPTS)  # a job can be cancelled only when its ID is known
        try:
            job = cluster.control("POST", f"{path}/{kind}", body)
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _INTERRUPTS)
        while job["state"] == "running":
            if job.get("progress", shown) != shown:
                progress.step(printable(shown := job["progress"]))
            job = cluster.control("GET", f"{path}/jobs/{job['id']}")
    except KeyboardInterrupt:
        while job["state"] == "running":
            job = cluster.control("DELETE", f"{path}/jobs/{job['id']}")
        if job["state"] != "finished":
            progress.step(
                "Cancelled."
                + " Rows that were committed stay undone: run the command again for the rest." * ("in_batches" in body)
            )
            raise
    if job["state"] == "failed":
        raise NeonError(job["error"])
    return job["result"]


def _counts(table: Any) -> str:
    parts = [f"{table[kind]} {kind}" for kind in _KINDS if table[kind]]
    return f"{table['table']}: {', '.join(parts + ['dropped, truncated or rewritten'] * table.get('replaced', False))}"


def _images(row: Any, arguments: Namespace) -> dict[str, Any]:
    return row if arguments.json else {side: image and json.dumps(image, ensure_ascii=False) for side, image in row.items()}


def _rows(report: Any, arguments: Namespace) -> Result:
    rows = [{"table": table["table"], **_images(row, arguments)} for table in report["tables"] for row in table["rows"]]
    total = sum(table[kind] for table in report["tables"] for kind in _KINDS)
    message = f"Showing {len(rows)} of {total} changed rows." if total else "No compared row has changed in this database."
    return Result(rows, message, notes=[*map(_counts, report["tables"]), *report["notes"]])


def _transactions(cluster: Cluster, arguments: Namespace) -> Result:
    report = _ask(cluster, arguments, "transactions", since=arguments.since, until=arguments.until)
    rows = report["transactions"]
    for row in rows if not arguments.json else ():
        del row["xid"]
        row["rows"], row["tables"] = f"{row['rows']}{'+' * row.pop('partial')}", "; ".join(map(_counts, row.pop("tables")))
    return Result(rows, "" if rows else "No transaction has written there in this period.", notes=report["notes"])


def _conflict(one: Any, arguments: Namespace) -> dict[str, Any]:
    images = one["row"] | {"present": one.get("present")}
    if arguments.json:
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


def _undo(cluster: Cluster, arguments: Namespace) -> Result | None:
    """Run the undo command.

    Without --apply or --try, only SQL goes to standard output, so that it can be saved or piped.
    """
    options = {"transaction_ids": arguments.id[1:], "transaction_id": next(iter(arguments.id), None)}
    options |= {name: getattr(arguments, name) for name in _UNDO_OPTIONS}
    is_live = arguments.apply or arguments.trial
    options |= {"password": os.environ.get("PGPASSWORD")} if is_live else {}
    report = _ask(cluster, arguments, "undo", **{name: value for name, value in options.items() if value})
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
    if arguments.json:
        return Result(rows, report.get("sql", ""), [problem] * bool(problem), notes)
    if text := Result(rows, notes=notes).as_text():
        Progress().step(text)
    if problem:
        raise NeonError(problem)
    sys.stdout.buffer.write(report["sql"].encode())  # the SQL declares UTF-8, whatever the locale is
    return None


def _diff(cluster: Cluster, arguments: Namespace) -> Result:
    moments = {"base_": arguments.since, "": arguments.until}
    body = {prefix + ("lsn" if "/" in text else "timestamp"): text for prefix, text in moments.items() if text}
    return _rows(_ask(cluster, arguments, "diff", base_branch_id=arguments.base, **body), arguments)


def _show(cluster: Cluster, arguments: Namespace) -> Result:
    return _rows(_ask(cluster, arguments, "transaction", transaction_id=arguments.id), arguments)


def add_commands(command: Callable[..., ArgumentParser]) -> None:
    listing = command("transactions", "list the largest transactions of a period, by default the last hour", _transactions)
    show = command("transaction", "show the rows that a transaction has changed", _show)
    undo = command("undo", "print SQL that undoes transactions, or try or apply the undo", _undo)
    diff = command("diff-data", "compare the rows of two moments or two related branches", _diff)
    for sub in (listing, show, undo, diff):
        sub.add_argument("name", metavar="PROJECT", help="name or ID of the project")
        sub.add_argument("--branch", default="-", help="name or ID (default: the default branch)")
        sub.add_argument("--database", help="default: the branch's first")
        sub.add_argument("--table", action="append", default=[], help="only this table; may be repeated")
        sub.add_argument("--limit", type=int, default=20, metavar="N", help="lines to show, of each table (default: 20)")
    for sub in (show, undo, diff):
        sub.add_argument("--role", help="whose rights apply (default: the database's owner)")
    show.add_argument("id", metavar="ID", help="of the transaction, from the list")
    # With nargs="*", argparse would refuse IDs that follow an option.
    undo.add_argument(
        "id", metavar="ID", nargs="+", default=[], help="of transactions; or use --since, --until and --table"
    ).required = False
    for sub in (listing, undo, diff):
        sub.add_argument("--since", metavar="MOMENT", help="after this time, such as 2026-12-17T15:00:00Z, or this LSN")
        sub.add_argument(
            "--until", metavar="MOMENT", help="up to and including this one" + " (default: now)" * (sub is not undo)
        )
    diff.add_argument("--base", metavar="BRANCH", help="to compare with (default: the parent; with --since, the branch itself)")
    undo.add_argument("--skip-conflicts", action="store_true", help="leave out the rows that have conflicts")
    undo.add_argument("--confirm", action="store_true", help="accept the doubts for which the undo was refused")
    undo.add_argument("--fire-triggers", action="store_true", help="do not disable triggers during the undo")
    columns: dict[str, Any] = {"action": "append", "default": [], "metavar": "[TABLE.]COLUMN"}
    undo.add_argument("--column", dest="columns", **columns, help="undo only the updates of this column; may be repeated")
    undo.add_argument(
        "--except-column", dest="except_columns", **columns, help="keep this column as it is now; may be repeated"
    )
    undo.add_argument(
        "--try", dest="trial", action="store_true", help="apply it to a new branch, skipping conflicts, and report"
    )
    undo.add_argument("--apply", action="store_true", help="apply it; set PGPASSWORD if the role's password is not stored")
    undo.add_argument("--in-batches", action="store_true", help="commit a few times a second, and skip conflicts")
