"""The names and options of the commands that neon-dev and neon-admin share."""

from argparse import SUPPRESS, ArgumentParser, ArgumentTypeError, Namespace
from collections.abc import Callable
from typing import Any

from . import query_history, row_history
from .history import History
from .output import Outcome

Run = Callable[[History, Namespace], Outcome]


def name(text: str) -> str:
    """Refuse an empty name, so that an unset variable in a script does not select the default, which may be production."""
    if not text:
        raise ArgumentTypeError("the name is empty")
    return text


def add_output(parser: ArgumentParser, *more: str) -> None:
    parser.add_argument("-o", "--output", choices=["table", "json", *more], default=SUPPRESS, help="default: table")


def add_commands(command: Callable[[str, str, Run], ArgumentParser]) -> None:
    """Add the commands. ``command`` makes the parser of one, with the program's way to name a project."""
    activity = command("activity", "show what was busy, what it waited for, and who blocked whom", query_history.activity)
    queries = command("queries", "list a period's statements, beside those of the period before", query_history.queries)
    check = command("check-migration", "say what a branch's migration would do to production", query_history.check_migration)
    advise = command("advise", "try indexes for a statement on a new branch", query_history.advise)
    listing = command(
        "transactions", "list the largest transactions of a period, by default the last hour", row_history.transactions
    )
    show = command("transaction", "show the rows that a transaction has changed", row_history.show)
    undo = command("undo", "print SQL that undoes transactions, or try or apply the undo", row_history.undo)
    diff = command("diff-data", "compare the rows of two moments or two related branches", row_history.diff)
    for sub in (activity, queries, check, advise, listing, show, undo, diff):
        sub.add_argument("--branch", type=name, help="name or ID (default: the default branch)")
        add_output(sub, *["markdown"] * (sub is check))
    for sub in (check, advise, listing, show, undo, diff):
        sub.add_argument("--database-name", "--database", metavar="NAME", help="default: the branch's first")
    for sub in (check, advise, show, undo, diff):
        sub.add_argument("--role-name", "--role", metavar="NAME", help="whose rights apply (default: the database's owner)")
    for sub in (activity, queries, check):
        sub.add_argument("--limit", type=int, metavar="N", help="entries to show")
    for sub in (listing, show, undo, diff):
        sub.add_argument("--table", action="append", default=[], help="only this table; may be repeated")
        sub.add_argument("--limit", type=int, default=20, metavar="N", help="lines to show, of each table (default: 20)")
    for sub in (activity, queries):
        sub.add_argument("--since", metavar="TIME", help="such as 2h, 03:10 or 2026-12-17T15:00:00Z (default: an hour earlier)")
        sub.add_argument("--until", metavar="TIME", help="the end of the period (default: now)")
        sub.add_argument("--endpoint-id", metavar="ID", help="default: the branch's primary")
    for sub in (check, listing, undo, diff):
        sub.add_argument("--since", metavar="MOMENT", help="after this time, such as 1h or 2026-12-17T15:00:00Z, or this LSN")
        sub.add_argument(
            "--until", metavar="MOMENT", help="up to and including this one" + " (default: now)" * (sub is not undo)
        )
    queries.add_argument("--sort", choices=["total", "mean", "calls", "slower"], default="total", help="default: total time")
    text = "whose recorded statements are checked (default: the default branch)"
    check.add_argument("--statements-of", type=name, metavar="BRANCH", help=text)
    text = "a statement that has last run before this time causes a warning at most (default: 1w)"
    check.add_argument("--statements-since", metavar="TIME", help=text)
    check.add_argument("--locks-only", action="store_true", help="check no recorded statement")
    advise.add_argument("statement", metavar="STATEMENT", help="its ID from `queries`, or SQL")
    text = f"of $1, $2 and so on, with which the statement is run, measured and rolled back; {query_history.NULL} is null"
    advise.add_argument("--values", nargs="*", action="extend", metavar="VALUE", help=text)
    show.add_argument("id", metavar="ID", help="of the transaction, from the list")
    diff.add_argument(
        "--base", type=name, metavar="BRANCH", help="to compare with (default: the parent; with --since, the branch itself)"
    )
    _add_undo_options(undo)


def _add_undo_options(undo: ArgumentParser) -> None:
    # With nargs="*", argparse would refuse IDs that follow an option.
    undo.add_argument(
        "id", metavar="ID", nargs="+", default=[], help="of transactions; or use --since, --until and --table"
    ).required = False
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
