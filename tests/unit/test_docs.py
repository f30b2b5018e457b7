"""The documents name files that exist."""

import re
from pathlib import Path

import pytest

REPOSITORY = Path(__file__).resolve().parents[2]
DOCUMENTS = [REPOSITORY / "README.md", REPOSITORY / "CHANGELOG.md", *sorted((REPOSITORY / "docs").rglob("*.md"))]
_NAMED = re.compile(r"[`(]([\w.-]+(?:/[\w.-]+)+/?)[`)]")
_LINKED = re.compile(r"\]\(([\w./-]+\.md)\)")


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: path.name)
def test_files_that_are_named_exist(document: Path) -> None:
    places = (REPOSITORY, REPOSITORY / "neon_services", document.parent)
    tops = {path.name for place in places for path in place.iterdir()} - {".cache", "build"}  # what is made is not always there
    named = {name for name in _NAMED.findall(document.read_text()) if name.split("/")[0] in tops}
    named |= set(_LINKED.findall(document.read_text()))
    assert not [name for name in sorted(named) if not any((place / name).exists() for place in places)]
