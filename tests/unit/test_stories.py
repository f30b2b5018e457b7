"""A story runs only once in many CI runs, so check in each that the messages and tasks that it waits for still exist."""

import re
from pathlib import Path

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
