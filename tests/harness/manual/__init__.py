"""The shell commands of README.md and docs/, for the tests that run them.

A test takes a command from the manual with ``documented("its beginning", {"NAME": "value"})`` and runs the text that it gets.
That call is also the registration: tests/unit/test_docs.py finds it in the source, and fails for a command that no test takes.
``python -m tests.harness.manual`` lists each command with the tests that take it.

A command is a line of a code block without a language or with ``sh``, or a code span that begins with a program and has an
argument. Other blocks name their language, output ``text``.
"""

import functools
import re
import shlex
import tomllib
from collections import defaultdict
from collections.abc import Iterator, Mapping
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[3]
_SHELLS = ("", "sh", "bash", "shell", "console")
_FENCED = re.compile(r"(?ms)^ *```(\w*)\n(.*?)^ *```$")
_SCRIPTS = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]["scripts"]
_PROGRAMS = (
    r"ansible[\w-]*|apt[\w-]*|aws|cat|cd|chmod|chown|cp|curl|df|dig|docker|dpkg|du|export|git|grep|ip|journalctl|ls|make|mkdir|"
    r"molecule|mount|mv|neon-api-key|neonctl|nft|npm|npx|openssl|pg_[a-z_]+|pgbench|ping|pip3?|pipx|psql|pytest|python3?|rm|rsync|"
    r"scp|ssh|sudo|systemctl|tar|umount|wg|wget|(?:tools|\.ci|\.venv/bin|\.)/[\w/.-]+"
)
_SPAN = re.compile(rf"(?:[A-Z_]+=\S+ )*(?:{_PROGRAMS}|{'|'.join(_SCRIPTS)}) (?!= )\S.*")


def commands_in(page: str) -> Iterator[str]:
    """The commands in the text of a page, each on one line and without its comment."""
    for language, block in _FENCED.findall(page):
        if language in _SHELLS:
            lines = re.sub(r"\\\n|(?<=[|&])\n", " ", re.sub(r"(?m)(^|\s)#\s.*$", "", block)).splitlines()
            yield from (" ".join(line.split()).removeprefix("$ ") for line in lines if line.strip())
    spans = (" ".join(span.split()) for span in re.findall(r"`([^`]+)`", _FENCED.sub("", page)))
    yield from filter(_SPAN.fullmatch, spans)


@functools.cache
def commands() -> dict[str, list[str]]:
    """All commands, each with the pages that have it."""
    found = defaultdict(list)
    for page in (REPOSITORY / "README.md", *sorted((REPOSITORY / "docs").rglob("*.md"))):
        for command in dict.fromkeys(commands_in(page.read_text())):
            found[command].append(str(page.relative_to(REPOSITORY)))
    return dict(found)


def find(beginning: str) -> str:
    """The command with exactly this text, or else the only one that begins with it. Raises LookupError."""
    found = [beginning] if beginning in commands() else [command for command in commands() if command.startswith(beginning)]
    if len(found) != 1:
        raise LookupError(f"{len(found)} commands of the manual begin with {beginning!r}, and a test needs one: {found}")
    return found[0]


def replace(command: str, names: Mapping[str, object]) -> str:
    """Put other names, numbers and addresses into a command. Raises ValueError for a replacement that is anything else."""
    values = {name: str(value) for name, value in names.items()}
    for name, value in values.items():
        if name.startswith("-") or value.startswith("-") or " " in name or shlex.quote(value) != value:
            raise ValueError(f"{name!r} and {value!r}: only names and addresses may be replaced")
    unused = set(values)

    def value_of(match: re.Match[str]) -> str:
        unused.discard(match[0])
        return values[match[0]]

    words = "|".join(map(re.escape, sorted(values, key=len, reverse=True)))
    replaced = re.sub(rf"(?<![\w.])(?:{words})(?![\w.])", value_of, command) if values else command
    if unused:
        raise ValueError(f"{command!r} has no {', '.join(sorted(unused))}")
    return replaced


def documented(beginning: str, names: Mapping[str, object] | None = None) -> str:
    """A command of the manual, for a shell. ``beginning`` must be a literal, so that the call can be found in the source."""
    return replace(find(beginning), names or {})


def example_files(page: str) -> dict[str, str]:
    """The code blocks of a page below docs/ whose first line is a comment with only a file's name, by that name."""
    blocks = (block for _, block in _FENCED.findall((REPOSITORY / "docs" / page).read_text()))
    return {named[1]: block for block in blocks if (named := re.match(r"(?:#|//|--) ([\w./-]*\.\w+)\n", block))}
