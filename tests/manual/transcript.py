"""Runs a page on which each block of commands is followed by its output, and compares the two."""

import re

from tests.manual import REPOSITORY

_STEP = re.compile(r"(?ms)^```sh\n(.*?)^```\n\n```text\n(.*?)^```$")
_END_OF_STEP = "== end of a step =="
#: What differs between two runs. The widths of tables follow the lengths of IDs.
_MASKS = {
    r"\d{4}-\d\d-\d\d[T ][\d:.]+(Z|\+00:00)?": "TIME",
    r"\b(br-|ep-)?[a-z]+-[a-z]+-\d{8}\b": "ID",
    r"\b\d+-[0-9a-f]+-[0-9a-f]+\b": "TRANSACTION",
    r"(?<=_owner:)[^@]+@": "PASSWORD@",
    r"@@ .* @@": "@@",
    r"[ \t]+": " ",
}


def masked(output):
    for pattern, replacement in _MASKS.items():
        output = re.sub(pattern, replacement, output)
    return [line.strip() for line in output.splitlines() if line.strip()]


def transcript(page, shell, setup=""):
    """Run all commands of a page below docs/ in one bash, after ``setup``. Like ``documented``, this call registers them.

    Returns the commands of each step, the output that the page shows, and the real one.
    """
    text = (REPOSITORY / "docs" / page).read_text()
    steps = _STEP.findall(text)
    assert len(steps) == text.count("```sh"), f"a block of commands in {page} has no output"
    script = "".join(f"{commands}echo '{_END_OF_STEP}'\n" for commands, _ in steps)
    *printed, _ = shell.run(f"set -e; exec 2>&1\n{setup}\n{script}").split(f"{_END_OF_STEP}\n")
    return [(commands, shown, real) for (commands, shown), real in zip(steps, printed, strict=True)]
