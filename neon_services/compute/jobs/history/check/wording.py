"""Writes sizes, counts and a finished check as text. Pure."""

import re
import textwrap
from collections import defaultdict

from neon_services.protocols.migration_check import Check, Finding

_STATEMENT_CHARACTERS = 200
_MARKDOWN_CHARACTERS = 60_000  # a comment on GitHub may have 65,536
_VERDICTS = {"pass": "passes", "fail": "fails", "incomplete": "is incomplete, and so does not pass"}


def size(size_bytes: float) -> str:
    scale, unit = next(((1 << bits, unit) for bits, unit in ((30, "GB"), (20, "MB")) if size_bytes >= 1 << bits), (1024, "kB"))
    return f"{size_bytes / scale:.{int(size_bytes < 10 * scale and unit != 'kB')}f} {unit}"


def duration(seconds: float) -> str:
    return f"{seconds:,.0f} s" if seconds >= 10 else f"{seconds:.1f} s" if seconds >= 0.1 else "less than 0.1 s"


def counted(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'s' * (count != 1)}"


def listed(names: list[str], most: int = 3) -> str:
    names = names if len(names) <= most + 1 else [*names[:most], f"{len(names) - most} more"]
    return " and ".join(filter(None, [", ".join(names[:-1]), *names[-1:]]))


def printable(text: str) -> str:
    return "".join(character if character.isprintable() else ascii(character)[1:-1] for character in text)


def short(statement: str, most: int = _STATEMENT_CHARACTERS) -> str:
    """Shorten a statement. An ORM lists every column, so the list of a SELECT goes first."""
    if len(statement) > most:
        statement = re.sub(r"(?i)\b(SELECT) (?:(?!\bFROM\b|\bSELECT\b).){80,}+(?=FROM )", r"\1 … ", statement[:20_000])
    return statement if len(statement) <= most else statement[: most - 1] + "…"


def _groups(findings: list[Finding]) -> list[list[Finding]]:
    """Group the findings on statements by their cause, because one dropped column can break dozens."""
    groups = defaultdict[object, list[Finding]](list)
    for place, one in enumerate(findings):
        is_shared = one.kind not in ("lock", "backfill")
        groups[(one.level, one.details[0].partition("; ")[0]) if is_shared else place].append(one)
    return list(groups.values())


def _paragraph(group: list[Finding]) -> str:
    finding, others = group[0], [f"likewise {counted(len(group) - 1, 'other statement')}"] * (len(group) > 1)
    first, *rest = map(printable, [*filter(None, [short(finding.statement)]), *finding.details, *others])
    return "\n".join([f"{finding.level.upper():4}  {first}", *(textwrap.indent(line, " " * 6) for line in rest)])


def write_check(check: Check, limit: int, share: str) -> None:
    """Fill in the check's text and Markdown. ``share`` is the sentence on how much was checked."""
    paragraphs, room = list[str](), _MARKDOWN_CHARACTERS
    for paragraph in map(_paragraph, (groups := _groups(check.findings))[:limit]):
        if (room := room - len(paragraph)) < 0:
            break
        paragraphs.append(paragraph)
    if rest := [one for group in groups[len(paragraphs) :] for one in group]:
        failures = sum(one.level == "fail" for one in rest)
        paragraphs.append(f"Left out: {counted(len(rest), 'finding')}, with {counted(failures, 'failure')}. The JSON has all.")
    body, verdict = "\n".join([*paragraphs, printable(share)]), f"The migration check {_VERDICTS[check.verdict]}."
    fence = "`" * max(3, *(len(run) + 1 for run in re.findall("`*", body)))
    check.text, check.markdown = f"{body}\n{verdict}", f"### {verdict.removesuffix('.')}\n\n{fence}text\n{body}\n{fence}\n"
