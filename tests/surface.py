"""What a tree offers to programs, playbooks and inventories. ``python -m tests.surface`` adds it to the checked list.

The source is read and not run, so that the same code describes every released commit. That search misses routes and flags
that are declared in a loop, so those of the working tree come from its routers and parsers (``live_surface.py``).
"""

import ast
import re
import tomllib
from collections import defaultdict
from collections.abc import Iterator, Mapping
from pathlib import Path

import yaml

from tests import live_surface

REPOSITORY = Path(__file__).resolve().parents[1]
LIST = REPOSITORY / "tests/public_surface.txt"
_HEADER = "# The public surface: KIND OWNER NAME. `python -m tests.surface` adds what is new. No line is ever removed.\n"
_RENAMED = {"walproposer_main": "walproposer"}  # files of the same command
_SERVED_BY = {"debug_http.py": "safekeeper"}  # releases had the file in ground
_LIVE_KINDS = ("route", "flag", "subcommand")
_OF_OTHER_PROGRAMS = {"flag local -w", "flag local -x", "flag recovery_drill -D"}  # the search takes these for ours
_METHODS = ("get", "post", "put", "patch", "delete")
_METRIC = re.compile(r"\w*(Counter|Gauge|Histogram|Summary|MetricFamily|gauge)")


def surface(tree: Path) -> set[str]:
    """One line for each thing that is offered."""
    found = {*_variables(tree), *_playbooks(tree), *_modules(tree), *_commands(tree), *_services(tree), *_make_targets(tree)}
    if tree != REPOSITORY:
        return found - _OF_OTHER_PROGRAMS
    return {line for line in found if line.split()[0] not in _LIVE_KINDS} | routes_and_flags()


def routes_and_flags() -> set[str]:
    """Of the working tree."""
    commands = [module for module, source in _sources(REPOSITORY) if "ArgumentParser(" in source]
    return {*live_surface.routes(), *(line for module in commands for line in live_surface.flags(_owner(module), module))}


def listed() -> set[str]:
    return {line for line in LIST.read_text().splitlines() if not line.startswith("#")}


def _variables(tree: Path) -> Iterator[str]:
    for path in tree.glob("roles/*/meta/argument_specs.yml"):
        yield f"role - {path.parents[1].name}"
        for entry in yaml.safe_load(path.read_text())["argument_specs"].values():
            yield from (f"variable - {name}" for name in entry.get("options") or ())
    for path in tree.glob("roles/*/defaults/main.yml"):
        yield from (f"variable - {name}" for name in yaml.safe_load(path.read_text()) or ())


def _playbooks(tree: Path) -> Iterator[str]:
    playbooks = [tree / "site.yml", *tree.glob("playbooks/*.yml")]
    yield from (f"playbook - {path.relative_to(tree)}" for path in playbooks)
    for path in (*playbooks, *tree.glob("roles/*/tasks/*.yml")):
        for tags in re.findall(r"(?m)^\s*tags: \[(.*?)\]", path.read_text()):
            yield from (f"tag - {tag}" for tag in tags.split(", ") if tag not in ("always", "never"))


def _modules(tree: Path) -> Iterator[str]:
    for path in tree.glob("library/*.py"):
        documentation = _strings(ast.parse(path.read_text()), {})["DOCUMENTATION"]
        yield f"module - {path.stem}"
        yield from (f"argument {path.stem} {name}" for name in yaml.safe_load(documentation).get("options") or ())


def _commands(tree: Path) -> Iterator[str]:
    yield from (f"command - {name}" for name in tomllib.loads((tree / "pyproject.toml").read_text())["project"]["scripts"])
    for module, source in _sources(tree):
        if module.endswith(".__main__") or re.search(r'(?s)ArgumentParser\(.*if __name__ == "__main__"', source):
            yield f"command python-m {module.removesuffix('.__main__')}"
        if "ArgumentParser(" in source:
            owner = _owner(module)
            yield from (f"flag {owner} {flag}" for flag in re.findall(r'"(--[a-z][a-z0-9_-]*|-[a-zA-Z])"', source))
            yield from (
                f"subcommand {owner} {name}" for name in re.findall(r'\b(?:add_parser|command)\(\s*"([a-z-]+)"', source)
            )


def _sources(tree: Path) -> Iterator[tuple[str, str]]:
    """The name and the text of each module."""
    for path in (path for package in ("neon_services", "simulation", "lab") for path in (tree / package).rglob("*.py")):
        yield ".".join(path.relative_to(tree).with_suffix("").parts), path.read_text()


def _owner(module: str) -> str:
    name = module.removesuffix(".__main__").removesuffix(".main").removesuffix(".cli").rpartition(".")[2]
    return _RENAMED.get(name, name)


def _services(tree: Path) -> Iterator[str]:
    """Routes and metrics. A path may be made of the constants and paths of any file of the same service."""
    files = defaultdict(list)
    for path in sorted((tree / "neon_services").rglob("*.py")):
        files[_SERVED_BY.get(path.name, path.relative_to(tree).parts[1])].append(ast.parse(path.read_text()))
    for service, modules in files.items():
        shared: dict[str, str] = {}
        for module in modules:
            shared |= {name: text for name, text in _strings(module, shared).items() if name.isupper() or text[0] == "/"}
        for module in modules:
            names = shared | _strings(module, shared)
            for call in ast.walk(module):
                if isinstance(call, ast.Call) and call.args and (text := _text(call.args[0], names)):
                    function = ast.unparse(call.func)
                    method = re.sub(r"^web\.|.*\.add_", "", function)
                    if method in _METHODS and method != function:
                        yield f"route {service} {method.upper()} {re.sub(r'{.*?}+', '{}', text)}"
                    elif _METRIC.fullmatch(function.rpartition(".")[2]) and re.fullmatch(r"[a-z]+(_[a-z0-9]+)+", text):
                        yield f"metric {service} {text.removeprefix(f'{service}_')}"


def _strings(module: ast.AST, known: Mapping[str, str]) -> dict[str, str]:
    """The names to which a file assigns text, at any depth."""
    found: dict[str, str] = {}
    for node in sorted((node for node in ast.walk(module) if isinstance(node, ast.Assign)), key=lambda node: node.lineno):
        target, value = node.targets[0], node.value
        both = isinstance(target, ast.Tuple) and isinstance(value, ast.Tuple)
        for name, part in zip(target.elts, value.elts, strict=False) if both else [(target, value)]:
            if isinstance(name, ast.Name) and (text := _text(part, {**known, **found})):
                found[name.id] = text
    return found


def _text(node: ast.expr, names: Mapping[str, str]) -> str | None:
    match node:
        case ast.Constant(value=str(text)):
            return text
        case ast.Name(id=name):
            return names.get(name)
        case ast.FormattedValue(value=value):
            return _text(value, names)
        case ast.JoinedStr(values=operands):
            parts = [_text(operand, names) for operand in operands]
        case ast.BinOp(op=ast.Add(), left=left, right=right):
            parts = [_text(left, names), _text(right, names)]
        case _:
            return None
    return None if None in parts else "".join(map(str, parts))


def _make_targets(tree: Path) -> Iterator[str]:
    for path in (tree / "Makefile", *tree.glob("*.mk")):
        yield from (f"make - {target}" for target in re.findall(r"(?m)^([a-z-]+):.*## ", path.read_text()))


if __name__ == "__main__":
    LIST.write_text(_HEADER + "".join(f"{line}\n" for line in sorted(listed() | surface(REPOSITORY))))
