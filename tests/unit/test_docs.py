"""The documents name files that exist, and tests run their commands."""

import re
from importlib import import_module
from pathlib import Path

import pytest

from tests.harness import manual
from tests.harness.manual import coverage

REPOSITORY = Path(__file__).resolve().parents[2]
DOCUMENTS = [*sorted(REPOSITORY.glob("*.md")), *sorted((REPOSITORY / "docs").rglob("*.md"))]
_NAMED = re.compile(r"[`(]([\w.-]+(?:/[\w.-]+)+/?)[`)]")
_LINKED = re.compile(r"\]\(([\w./-]+\.md)\)")


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: path.name)
def test_files_that_are_named_exist(document: Path) -> None:
    places = (REPOSITORY, REPOSITORY / "neon_services", document.parent)
    tops = {path.name for place in places for path in place.iterdir()} - {".cache", "build"}  # what is made is not always there
    named = {name for name in _NAMED.findall(document.read_text()) if name.split("/")[0] in tops}
    named |= set(_LINKED.findall(document.read_text()))
    assert not [name for name in sorted(named) if not any((place / name).exists() for place in places)]


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: path.name)
def test_links_lead_to_headings(document: Path) -> None:
    def anchors(page: Path) -> set[str]:
        headings = re.findall(r"(?m)^#+ (.*)", page.read_text())
        return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}

    links = re.findall(r"\]\(([\w./-]*)#([^)]+)\)", document.read_text())
    assert not [
        f"{page}#{anchor}" for page, anchor in links if anchor not in anchors(document.parent / (page or document.name))
    ]


def test_everything_that_the_library_replaces_is_listed() -> None:
    source = "".join(path.read_text() for path in REPOSITORY.glob("postgres_ext/neon/**/*.c"))
    patterns = (r'neon_replace_\w+\(.*"(\w+)"\);', r"\tOVERRIDE\((\w+)", r"\teach\((\w+)\)", r"\t(\w+_hook) = ")
    found = [set(re.findall(pattern, source)) for pattern in patterns]
    listed = set(re.findall(r"`(\w+)`", (REPOSITORY / "docs/internals/server-changes.md").read_text()))
    assert all(found) and set().union(*found) - listed == set()


def test_every_command_is_run_by_a_test() -> None:
    known = coverage.runners().keys() | coverage.MENTIONED.keys() | coverage.NOT_RUN.keys()
    known |= set(filter(coverage.BENCHMARK.fullmatch, manual.commands()))
    missing = {command: pages for command, pages in manual.commands().items() if command not in known}
    assert not missing, "run each in a test, which takes it with documented(); mark a block of output as ```text"


@pytest.mark.long
def test_the_benchmarks_of_the_manual_can_be_imported() -> None:
    names = {found[1] for found in map(coverage.BENCHMARK.fullmatch, manual.commands()) if found}
    names |= {f"tests.benchmarks.{path.stem}" for path in REPOSITORY.glob("tests/benchmarks/bench_*.py")}
    assert len(list(map(import_module, names))) > 5


def test_no_exception_is_out_of_date() -> None:
    excused = coverage.MENTIONED.keys() | coverage.NOT_RUN.keys()
    assert not (excused | coverage.RUN_AS.keys()) - manual.commands().keys(), "the manual no longer has these"
    assert not excused & coverage.runners().keys(), "tests run these now"


def test_what_counts_as_a_command() -> None:
    page = """Run `systemctl restart
proxy` or `A=1 make it`, but not `proxy`, `mesh_mtu: 1320` or `PUT /v1/x`.

```
unknown-program --with 'a#b' \\
  --more   # a comment
# only a comment
one |
  two
```

```yaml
make: nothing
```

1. In a list:
   ```sh
   $ ls
   ```
"""
    found = ["unknown-program --with 'a#b' --more", "one | two", "ls", "systemctl restart proxy", "A=1 make it"]
    assert list(manual.commands_in(page)) == found


def test_only_names_and_addresses_are_replaced() -> None:
    assert manual.replace("mv /sk-3/T 10.0.0.3 T3 --to 3", {"3": "T", "T": 1}) == "mv /sk-T/1 10.0.0.3 T3 --to T"
    for names in ({"--to": "x"}, {"3": "--force"}, {"3": "3; true"}, {"to 3": "x"}, {"absent": "x"}):
        with pytest.raises(ValueError, match=r"only names|has no"):
            manual.replace("copy --to 3", names)


def test_a_test_must_name_one_command() -> None:
    for beginning in ("sudo neon-admin", "no such command"):
        with pytest.raises(LookupError, match="a test needs one"):
            manual.find(beginning)
    assert coverage.taken("run(documented('ls', {}))  # documented('rm')") == ["ls"]
    with pytest.raises(ValueError, match="literal"):
        coverage.taken("documented(command)")


def test_only_make_targets_that_ci_reaches_count() -> None:
    targets, _ = coverage.run_by_ci()
    assert {"test", "shard", "test-other-major", "differential", "molecule", "venv"} <= targets
    assert not {"cluster", "local", "purge", "bench"} & targets
