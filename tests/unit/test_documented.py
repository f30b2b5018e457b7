"""Each command, flag, variable, metric and route that the user's manual shows exists, and so do those of the last release."""

import functools
import re
import tomllib

import pytest
import yaml

from neon_services.pytest_plugin import plugin
from tests.harness import live_surface
from tests.harness.manual import commands_in
from tests.releases import LAST_RELEASE, REPOSITORY, released_tree

SCRIPTS = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]["scripts"]
MODULES = {name: target.partition(":")[0] for name, target in SCRIPTS.items()} | {
    "neon-api-key": "neon_services.control_plane.main",
    "recovery_drill": "neon_services.local.recovery_drill",
    "lab": "lab.cli",
}
#: What the last release's manual shows and this tree lacks. The changelog has the step to take for each.
WITHDRAWN = set()
#: What the manual names of other programs: Ansible, neonctl, initdb, pg_dump, lego, Alertmanager and a benchmark.
FOREIGN = {
    *("--ask-vault-pass", "--tags", "--cu", "--logql", "--no-analytics", "--org-id", "--pooled", "--project-id", "--role-name"),
    *(
        "--lc-collate",
        "--lc-ctype",
        "--locale",
        "--no-acl",
        "--no-owner",
        "postgres_fdw",
        "--dns",
        "GET /api/v2/status",
        "--bill",
    ),
}
_ROUTE = re.compile(r"((?:GET|POST|PUT|PATCH|DELETE)(?:, [A-Z]+)*) (/[^\s?]*)")
_FLAG = re.compile(r"(?<![\w-])--[a-z][\w-]*")


@functools.cache
def flags_of(program):
    return live_surface.flags(MODULES[program])


@functools.cache
def routes():
    return live_surface.routes()


def listed_names(tree):
    """The first column of the reference's tables. Other tests keep the working tree's pages equal to the code."""
    pages = (tree / f"docs/reference/{name}.md" for name in ("variables", "metrics", "settings"))
    cells = (cell for page in pages for cell in re.findall(r"(?m)^\| (`.*?) \|", page.read_text()))
    return {name for cell in cells for name in re.findall(r"(?:^|`, )`([\w.-]+)", cell)}


def missing_in_command(command):
    for program, arguments in re.findall(
        rf"(?:^|[\s(])({'|'.join(MODULES)})((?: +[^\s|;&)]+)*)", re.sub(r"'.*?'", "", command)
    ):
        if re.search(rf"(?:^|[|;&(] *|sudo (?:-u \S+ )?){program}\b", command):
            known = flags_of(program)
            subcommand = next((word for word in arguments.split() if word in known), "")
            if len(known) > 1 and not subcommand and re.match(r" +[a-z]", arguments):
                yield f"{program} {arguments.split()[0]}"
            yield from (
                f"{program} {subcommand} {flag}" for flag in set(_FLAG.findall(arguments)) - known[""] - known[subcommand]
            )
    for playbook in re.findall(r"ansible-playbook (?:neon_services\.cluster\.|playbooks/)?(\w+)", command):
        if not (REPOSITORY / "playbooks" / f"{playbook}.yml").exists():
            yield f"playbook {playbook}"
    makefiles = "".join(path.read_text() for path in (REPOSITORY / "Makefile", *REPOSITORY.glob("*.mk")))
    yield from (f"make {target}" for target in re.findall(r"\bmake ([a-z-]+)", command) if f"\n{target}:" not in makefiles)


def is_served(method, path):
    """The manual leaves out a route's beginning, and writes its parameters in many ways."""
    words = path.rstrip("/").split("/")[1:]
    for served_method, served in routes():
        ending = served.split("/")[-len(words) :]
        fits = len(ending) == len(words) and all(ours in (word, "{}") for ours, word in zip(ending, words, strict=True))
        if fits and served_method == method and set(ending) != {"{}"}:
            return True
    return False


def missing_in_page(page):
    """Yield what the text of a page shows and the working tree lacks."""
    for command in commands_in(page):
        yield from missing_in_command(command)
    every_flag = {flag for program in MODULES for flags in flags_of(program).values() for flag in flags}
    every_flag |= {f"--neon-{name}" for name in plugin._OPTIONS}
    prefixes = tuple(f"{role.name}_" for role in (REPOSITORY / "roles").iterdir())
    for span in re.findall(r"`([^`\n]+)`", re.sub(r"(?ms)^ *```.*?^ *```$", "", page)):
        if span.startswith("--"):
            yield from set(_FLAG.findall(span)) - every_flag
        elif route := _ROUTE.match(span):
            yield from (f"{method} {route[2]}" for method in route[1].split(", ") if not is_served(method, route[2]))
        elif (
            (name := re.fullmatch(r"([a-z0-9_]+[a-z0-9])(: .*)?", span))
            and name[1].startswith(prefixes)
            and name[1] not in source_words()
        ):
            yield name[1]


@functools.cache
def source_words():
    """Variables and metrics share their prefixes with fields, directories and the variables of single playbooks."""
    places = ("roles/**/*.yml", "playbooks/*.yml", "neon_services/**/*.py", "library/*.py", "filter_plugins/*.py")
    words = {word for place in places for path in REPOSITORY.glob(place) for word in re.findall(r"\w+", path.read_text())}
    return words | listed_names(REPOSITORY)


def missing_in_manual(tree):
    pages = [tree / "README.md", *(page for page in tree.glob("docs/**/*.md") if page.parent.name != "internals")]
    found = {name for page in pages for name in missing_in_page(page.read_text())}
    document = yaml.load((tree / "docs/reference/openapi.yaml").read_text(), yaml.CSafeLoader)
    operations = ((method.upper(), path) for path, methods in document["paths"].items() for method in methods)
    found |= {f"{method} {path}" for method, path in operations if method != "PARAMETERS" and not is_served(method, path)}
    return (found - FOREIGN) | (listed_names(tree) - listed_names(REPOSITORY))


def test_what_the_manual_shows_exists():
    assert missing_in_manual(REPOSITORY) == set()


def test_what_the_last_release_has_shown_exists():
    assert missing_in_manual(released_tree(LAST_RELEASE)) == WITHDRAWN


@pytest.mark.parametrize(
    ("text", "missing"),
    [
        ("`sudo neon-admin status --keep 3`", "neon-admin status --keep"),
        ("`neon-admin statsu`", "neon-admin statsu"),
        ("```sh\nyes | neon-local --no-such-flag\n```", "neon-local  --no-such-flag"),
        ("`--no-such-flag N`", "--no-such-flag"),
        ("`ansible-playbook neon_services.cluster.nothing -i inventory`", "playbook nothing"),
        ("`make nothing`", "make nothing"),
        ("`proxy_no_such_variable: 1`", "proxy_no_such_variable"),
        ("`GET /projects/ID/nothing`", "GET /projects/ID/nothing"),
        ("`PUT /projects/ID/branches`", "PUT /projects/ID/branches"),
    ],
)
def test_a_name_that_does_not_exist_is_found(text, missing):
    assert list(missing_in_page(text)) == [missing]
