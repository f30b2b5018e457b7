"""What Postgres's test programs reported, and what counts as a difference between a compute and a stock server.

Invariant: only a difference counts. A test that fails on both, with the same output, says something about the test.
"""

import re
import tomllib
from dataclasses import dataclass
from pathlib import Path

# Up to Postgres 15 a test is "test NAME ... ok 5 ms", or "     NAME ... FAILED 5 ms" in a group of parallel ones; from 16 on
# it is "ok 1 - NAME 5 ms", with "+" in a group.
_LINE = re.compile(
    r"^(?:test +| {5})(?P<old>\S+) +\.\.\. (?P<old_result>ok|FAILED)\b|^(?P<result>ok|not ok) +\d+ +[-+] (?P<name>\S+)"
)
_WAITING_STEP = re.compile(r"step (?:(?!\nstep ).)*<waiting \.\.\.>", re.DOTALL)
_ALLOWED = Path(__file__).with_name("allowed.toml")


@dataclass(frozen=True)
class Outcome:
    """One test on one server: whether it gave what it should, and what it gave."""

    passed: bool
    output: str


def read_results(report: str) -> dict[str, bool]:
    """Whether each test passed, from what pg_regress printed."""
    found = {}
    for line in report.splitlines():
        if match := _LINE.match(line):
            found[match["old"] or match["name"]] = "ok" in (match["old_result"], match["result"])
    return found


def read_schedule(text: str) -> set[str]:
    """The tests that a schedule names."""
    return {name for line in text.splitlines() if line.startswith("test:") for name in line.removeprefix("test:").split()}


def differences(stock: dict[str, Outcome], compute: dict[str, Outcome]) -> list[str]:
    """The tests that a compute fails and a stock server does not, or not in the same way."""
    assert stock.keys() == compute.keys(), "the same tests ran on both"
    return [name for name, ours in compute.items() if not ours.passed and ours != stock[name]]


def has_only_late_notices(spec: str, expected: str, output: str) -> bool:
    """Whether an isolation test's output is the expected one, except that notices come later while their step still waits.

    The tester reads a session's socket once before it concludes that its step waits. With TLS, that read returns only one
    notice, on stock Postgres too. The others then follow the steps and notices of other sessions.
    """
    (steps, due), (our_steps, found) = _split_notices(expected), _split_notices(output)
    if steps != our_steps or [text for _, text in due] != [text for _, text in found]:
        return False
    sessions = _sessions_of_steps(spec)

    def ends_a_step(session: str, text: str) -> bool:
        reported = re.finditer(r"(?m)^step (\S+):", text)
        return any(sessions[step[1]] == session and not _WAITING_STEP.match(text, step.start()) for step in reported)

    return all(
        ours >= place and not ends_a_step(notice.partition(":")[0], steps[place:ours])
        for (place, notice), (ours, _) in zip(due, found, strict=True)
    )


def _sessions_of_steps(spec: str) -> dict[str, str]:
    sessions, session = {}, ""
    for keyword, name in re.findall(r'(?m)^\s*(session|step)\s+"?([^\s"{]+)', spec):
        if keyword == "session":
            session = name
        else:
            sessions[name] = session
    return sessions


def _split_notices(text: str) -> tuple[str, list[tuple[int, str]]]:
    """Return the text without notices, and the notices, session by session, with their places in that text."""
    rest, notices = "", []
    for line in text.splitlines(keepends=True):
        if re.match(r"\w+: NOTICE: ", line):
            notices.append((len(rest), line))
        else:
            rest += line
    return rest, sorted(notices, key=lambda notice: notice[1].partition(":")[0])


def allowed(suite: str, major: int) -> dict[str, str]:
    """The differences that are meant to be, with the reason of each."""
    entries = tomllib.loads(_ALLOWED.read_text()).get(suite, {})
    return {name: entry["reason"] for name, entry in entries.items() if major in entry.get("majors", [major])}
