"""A story runs only once in many CI runs, so check in each that the messages and tasks that it waits for still exist."""

import json
import re
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.stories import __main__ as stories
from tests.stories import cluster
from tests.stories.client import SESSIONS
from tests.stories.steps import Steps

REPOSITORY = Path(__file__).resolve().parents[2]
_SOURCES = (
    "site.yml",
    "playbooks/*.yml",
    "roles/*/*/*.yml",
    "library/*.py",
    "module_utils/*.py",
    "*_plugins/*.py",
    "neon_services/**/*.py",
)
#: What a message gets at run time: numbers, names of variables, hosts and groups.
_VALUE = re.compile(r"\{.*?\}|\d+|\w+_\w+|\b(?:two|three)\b|(?<=of )safekeepers")


def test_expected_messages_and_tasks_exist():
    text = " ".join(path.read_text() for pattern in _SOURCES for path in REPOSITORY.glob(pattern))
    # Joins folded YAML, and string literals that continue on the next line.
    text = " ".join(re.sub(r'"\n\s*f?"', "", text).split())
    stories = "".join(path.read_text() for path in REPOSITORY.glob("tests/stories/*.py"))
    expected = re.findall(r'(?:fails_with|kill_at)=f?"(?:(?:TASK|PLAY) \[(?:\w+ : )?)?([^"\]]*)', stories)
    assert len(expected) > 15
    assert not [part for message in expected for part in _VALUE.split(message) if part.strip(" .,?") not in text]


def clients_log(tmp_path, monkeypatch, commits, now):
    """All sessions but the first commit every second. The first commits at these times, and the clients begin at 100."""
    lines = [{"session": session, "at": at, "commit": 1} for session in range(1, SESSIONS) for at in range(now + 1)]
    lines += [{"session": 0, "at": at, "commit": 1} for at in commits]
    (path := tmp_path / "log").write_text("".join(f"{json.dumps(line)}\n" for line in lines))
    monkeypatch.setattr(cluster, "time", clock := SimpleNamespace(monotonic=lambda: 100, strftime=str))
    log = cluster.Log(path)
    clock.monotonic = lambda: now
    return log, clock


@pytest.mark.parametrize(
    ("commits", "pause_s"),
    [([3, 101, 131, 140], 30), ([101, 102], 38), ([], 40), ([125, 140], 25)],
    ids=["between commits", "at the end", "no commit", "at the start"],
)
def test_a_pause_of_any_session_fails_a_story(tmp_path, monkeypatch, commits, pause_s):
    log, _ = clients_log(tmp_path, monkeypatch, commits, 140)
    log.judge_pauses(pause_s)
    with pytest.raises(cluster.Failed, match=f"longest pause of a client was {pause_s}.0 s"):
        log.judge_pauses(pause_s - 1)


def test_only_the_time_of_an_intended_outage_is_left_out_of_a_pause(tmp_path, monkeypatch):
    log, clock = clients_log(tmp_path, monkeypatch, [101, 138], 140)
    clock.monotonic = iter([105, 130, 140]).__next__
    with log.outage():
        pass
    assert log.longest_pause_s() == 12


@pytest.mark.parametrize(
    ("names", "chosen"),
    [
        ("postgres failover upgrade", {"sessions": ["postgres", "upgrade"], "three-servers": ["failover"]}),
        ("reboots one-address", {"one-address": []}),
        ("three_servers", {"three-servers": [], "two-operators": []}),
    ],
)
def test_steps_are_chosen_by_name_and_share_their_part(names, chosen):
    assert stories.choose(names.split()) == chosen
    assert not stories.STEPS.keys() & (stories.PARTS | stories.STORIES)


@pytest.mark.parametrize(("chosen", "expected"), [((), "(abc)"), (("c", "a"), "(ac)")])
def test_chosen_steps_run_in_the_order_of_their_story_on_one_deployment(chosen, expected):
    events = []

    @contextmanager
    def deployed():
        events.append("(")
        yield events
        events.append(")")

    Steps(deployed, {name: lambda seen, name=name: seen.append(name) for name in "abc"})(chosen)
    assert "".join(events) == expected
