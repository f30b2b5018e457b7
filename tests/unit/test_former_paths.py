"""The module paths of released commits still import, and the working tree itself uses none of the former ones."""

import ast
import os
import pickle
import subprocess
import sys
from importlib import import_module

import pytest

from neon_services.compat.former_paths import ALIASES
from tests.releases import RELEASES, REPOSITORY, released_tree
from tests.unit.test_imports import imported_names

#: Release 0.2.0 already lacked them, and no module has their classes.
WITHOUT_SUCCESSOR = {"neon_services.pageserver.leases", "neon_services.pageserver.layers.block_cache"}


def modules_of(tree, *packages):
    for path in (path for package in packages for path in sorted((tree / package).rglob("*.py"))):
        if path.name != "__main__.py":
            yield ".".join(path.relative_to(tree).with_suffix("").parts).removesuffix(".__init__")


@pytest.mark.parametrize("commit", RELEASES.values())
def test_every_released_module_imports_in_a_new_process(commit):
    names = sorted(set(modules_of(released_tree(commit), "neon_services", "simulation")) - WITHOUT_SUCCESSOR)
    assert len(names) > 200
    subprocess.run([sys.executable, "-c", f"import {', '.join(names)}"], cwd=REPOSITORY, check=True)


def public_names(node):
    """Of the functions, classes and constants that a module or class defines, each with its definition."""
    for child in node.body:
        names = [child.name] if hasattr(child, "name") else [getattr(name, "id", "_") for name in getattr(child, "targets", ())]
        yield from ((name, child) for name in names if not name.startswith("_") and name != "log")


@pytest.mark.long
def test_the_names_of_the_last_release_that_offered_modules_exist():
    tree, missing = released_tree(RELEASES["0.3.0"]), []
    for module in modules_of(tree, "neon_services"):
        source = tree.joinpath(*module.split("."))
        source = source / "__init__.py" if source.is_dir() else source.with_suffix(".py")
        for name, definition in public_names(ast.parse(source.read_text())):
            if not hasattr(import_module(module), name):
                missing.append(f"{module}.{name}")
            elif isinstance(definition, ast.ClassDef) and "Protocol" not in map(ast.unparse, definition.bases):
                today = getattr(import_module(module), name)
                missing += [f"{module}.{name}.{inner}" for inner, _ in public_names(definition) if not hasattr(today, inner)]
    assert not missing, "keep these in neon_services/compat:\n" + "\n".join(missing)


def test_a_former_path_gives_the_same_objects():
    for old, new in ALIASES.items():
        former, current = import_module(old), import_module(new)
        assert current.__name__ == new, "an alias must not lead to another alias"
        if new.startswith(f"{old}."):
            own = [name for name, value in vars(current).items() if getattr(value, "__module__", None) == new]
            assert own and all(getattr(former, name) is getattr(current, name) for name in own), old
        else:
            assert former is current, old


def test_star_import_of_a_module_that_became_a_package():
    names = {}
    exec("from neon_services.pageserver.timeline import *", names)
    assert names["Timeline"].__module__ == "neon_services.pageserver.timeline.timeline"


def test_a_former_path_runs_as_a_program():
    """A running pageserver of release 0.2.0 starts its compaction worker so."""
    command = [sys.executable, "-m", "neon_services.pageserver.rewriting.worker", str(os.getpid())]
    answer = subprocess.check_output(command, cwd=REPOSITORY, input=pickle.dumps((max, (1, 2))))
    assert pickle.loads(answer) == (2, None)


def test_an_unknown_name_in_a_former_module_is_an_import_error():
    with pytest.raises(ImportError, match="cannot import name 'Nothing'"):
        from neon_services.safekeeper.offload import Nothing  # noqa: F401


def test_the_working_tree_uses_the_current_paths():
    current = set(modules_of(REPOSITORY, "neon_services", "simulation"))
    found = [
        f"{path.relative_to(REPOSITORY)}: {name}"
        for package in ("neon_services", "simulation", "tests")
        for path in (REPOSITORY / package).rglob("*.py")
        if path.name != "test_former_paths.py"
        for name in imported_names(path)
        if name not in current and {name, name.rpartition(".")[0]} & ALIASES.keys()
    ]
    assert not found
