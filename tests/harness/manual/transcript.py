"""Runs each block of commands that a page follows with its output, and compares that with the real one."""

import re

from tests.harness.manual import REPOSITORY

_STEP = re.compile(r"(?m)^```sh\n([^`]*)^```\n\n```text\n([^`]*)^```$")
_END_OF_STEP = "== end of a step =="
#: What differs between two runs. The widths of tables follow the lengths of IDs.
_MASKS = {
    r"\d{4}-\d\d-\d\d[T ][\d:.]+(Z|\+00:00)?": "TIME",
    r"\b(br-|ep-)?[a-z]+-[a-z]+-\d{8}\b": "ID",
    r"\b\d+-[0-9a-f]+-[0-9a-f]+\b": "TRANSACTION",
    r"npg_[\w.]+": "PASSWORD",
    r"@@ .* @@": "@@",
    r"[ \t]+": " ",
}


def masked(output):
    for pattern, replacement in _MASKS.items():
        output = re.sub(pattern, replacement, output)
    return [line.strip() for line in output.splitlines() if line.strip()]


def steps_of(page):
    """Return the commands and the output of each step of a page below docs/."""
    return _STEP.findall((REPOSITORY / "docs" / page).read_text())


def transcript(page, shell, setup=""):
    """Run the steps of a page in one bash, after ``setup``. Like ``documented``, this call registers their commands."""
    steps = steps_of(page)
    assert steps, f"{page} shows no command with its output"
    script = "".join(f"{commands}echo '{_END_OF_STEP}'\n" for commands, _ in steps)
    *printed, _ = shell.run(f"set -e; exec 2>&1\n{setup}\n{script}").split(f"{_END_OF_STEP}\n")
    for (commands, shown), real in zip(steps, printed, strict=True):
        assert masked(real) == masked(shown), f"{page} shows another output of {commands}{real}"
