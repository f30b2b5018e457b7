"""Why Postgres did not start, from its log."""

import re

#: compute_ctl's reason begins like this when Postgres itself has refused to start, so that trying again does not help.
CANNOT_START = "Postgres cannot start"
#: How the reason begins when a replica can start only after its primary has run.
NEEDS_PRIMARY = "the replica waits for the primary of its branch"
_LINE = re.compile(r"\b(PANIC|FATAL|ERROR|WARNING|LOG|DETAIL|HINT): +(.*)|^\S*postgres: (.*)")
_ABOUT_A_SETTING = re.compile(r"invalid value for|unrecognized configuration|outside the valid range|requires a|syntax error")
_REASON_MAX = 1000


def complaints(log: str) -> str:
    """Return the errors and warnings of a log with their details, in one line, or "" when there are none."""
    found: list[str] = []
    follows = False
    for match in filter(None, map(_LINE.search, log.splitlines())):
        level, text = match[1], match[2] or match[3] or ""
        if level not in ("DETAIL", "HINT"):
            # errors in postgresql.conf are logged at the level LOG
            follows = level != "LOG" or bool(_ABOUT_A_SETTING.search(text))
        if follows and "the database system is" not in text:  # that is about a client who came too early
            found.append(text.rstrip("."))
    return ". ".join(dict.fromkeys(found))[:_REASON_MAX]
