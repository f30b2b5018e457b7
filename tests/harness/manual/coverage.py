"""Which test runs each command of the manual. The source is read, not run, so this takes no time."""

import ast
import gc
import re
from collections import defaultdict

from tests.harness.manual import REPOSITORY, commands, commands_in, find
from tests.harness.manual.transcript import steps_of
from tests.harness.shards import PARTS

#: Developers' commands that CI or a shard runs in other words, or in parts: these words.
RUN_AS = {
    "make check": "check-parts",
    "make test-all": "python -m tests.harness.shards",
    "make affected": "python -m tests.harness.shards",
    "make suites": "python -m tests.oracles.suites",
    "make history": "python -m tests.oracles.history",
    "python -m tests.partitions": "python -m tests.partitions",
    "python -m tests.oracles.aging": "python -m tests.oracles.aging",
    "python -m tests.oracles.drivers": "python -m tests.oracles.drivers",
    "python -m tests.oracles.extensions pytest tests/oracles/extensions": "python -m tests.oracles.extensions pytest",
    "make stories": "python -m tests.stories",
    "NEON_SEED=... python -m tests.stories PART": "python -m tests.stories",
    "python -m tests.oracles.differential --logical": "python -m tests.oracles.differential --logical",
    "pytest tests/oracles/differential": "pytest -q tests/oracles/differential",
    "tools/part --table": "tools/part --run",
}
#: Text that looks like a command and tells nobody to run it, with what it is.
MENTIONED = {
    "docker exec": "how a program is started in a container",
    "apt upgrade": "what does not update Postgres",
    "pg_dump --schema-only": "what the differential test compares",
    "pg_amcheck --heapallindexed": "what the differential test checks",
}
#: Commands that no test runs, with the reason.
NOT_RUN = {
    "export OBJC_DISABLE_INITIALIZE_FORK_SAFETY=YES": "it has an effect on macOS only",
    "make image": "it needs a registry; the part `container` builds the image with BASE=mmdebstrap",
    "docker build --tag neon-local .": "as make image",
    "make mutations": "it rewrites tests/simulation/mutations.md; the shard `simulation` finds the same planted bugs",
    "make stories STORIES=real-kernel": "it takes longer than CI may",
    "make stories STORIES=untailored": "it takes longer than CI may",
    "make release-gate": "it takes longer than CI may; test_gate.py runs its code on a small repository",
    "make release-gate PARTS=aging": "as make release-gate",
    "make release-gate LIST=yes": "as make release-gate",
    "make rotation": "as make release-gate",
    "make bench": "it runs benchmarks",
    "sudo make ceilings": "it runs a benchmark",
    "make scale": "it runs benchmarks",
    "make versus": "it runs a benchmark",
    'make versus VERSUS="--seconds 150 --failovers 1"': "as make versus",
    "make soak": "the shard `simulation` runs six days of its four weeks",
}
#: A benchmark proves nothing by running, and needs a quiet machine. test_docs.py only imports it.
BENCHMARK = re.compile(r"python -m .*\b(tests\.benchmarks[\w.]*).*")
_MAKE = re.compile(r"(?:\bmake|\$\(MAKE\))((?: +(?:--[\w-]+|[a-z][a-z-]*(?![\w=-])))+)")


def taken(source: str) -> list[str]:
    """The beginnings that a file gives to ``documented``. Raises ValueError for one that is no literal."""
    gc.disable()  # CPython 3.11.2 raises a SystemError when it collects garbage inside ast.parse
    try:
        tree = ast.parse(source)
    finally:
        gc.enable()
    found = []
    for call in ast.walk(tree):
        if isinstance(call, ast.Call) and isinstance(call.func, ast.Name) and call.func.id == "documented":
            if not isinstance(call.args[0], ast.Constant):
                raise ValueError(f"line {call.lineno}: the first argument of documented() must be a literal")
            found.append(str(call.args[0].value))
    return found


def _targets(script: str) -> list[str]:
    return [word for words in _MAKE.findall(script) for word in words.split() if not word.startswith("-")]


def run_by_ci() -> tuple[set[str], str]:
    """The make targets that .ci/run and the shards reach, and all the text that they run."""
    makefiles = "".join(path.read_text() for path in (REPOSITORY / "Makefile", *REPOSITORY.glob("*.mk")))
    rules = {name: rest for name, *rest in re.findall(r"(?m)^([a-z-]+):([^#\n]*).*\n((?:\t.*\n)*)", makefiles)}
    script = re.sub(r"(?m)^ *#.*", "", (REPOSITORY / ".ci/run").read_text())
    text = "\n".join([script, *(part.command for part in PARTS.values())])
    reached: set[str] = set()
    due = _targets(text)
    while due:
        if (target := due.pop()) in rules and target not in reached:
            reached.add(target)
            prerequisites, recipe = rules[target]
            due += prerequisites.split() + _targets(recipe)
            text += recipe
    return reached, text


def runners() -> dict[str, list[str]]:
    """For each command that is run, by what. Raises LookupError when a test takes a command that the manual lacks."""
    found = defaultdict(list)
    for path in sorted((REPOSITORY / "tests").rglob("*.py")):
        source, name = path.read_text(), path.relative_to(REPOSITORY)
        if "documented(" in source and not name.is_relative_to("tests/harness/manual"):
            try:
                for command in dict.fromkeys(map(find, taken(source))):
                    found[command].append(str(name))
            except (LookupError, ValueError) as error:
                raise LookupError(f"{name}: {error}") from None
        for page in re.findall(r'\btranscript\("([\w/-]+\.md)"', source):
            for command in commands_in("".join(f"```\n{block}```\n" for block, _ in steps_of(page))):
                found[command].append(str(name))
    targets, text = run_by_ci()
    for command in commands():
        made = re.fullmatch(r"(?:\w+=\S+ )*make ([a-z-]+)(?: \w+=\S+)*", command)
        if (made and made[1] in targets) or (command in RUN_AS and RUN_AS[command] in text):
            found[command].append("CI")
    return dict(found)
