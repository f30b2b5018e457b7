"""The modules, names and signatures of released commits still exist, and the working tree itself uses no former path."""

import ast
import inspect
import os
import pickle
import re
import runpy
import subprocess
import sys
import tomllib
from importlib import import_module
from itertools import compress
from operator import attrgetter
from typing import NamedTuple
from unittest.mock import patch

import pytest

from neon_services.compat.former_paths import ALIASES
from neon_services.compat.tables import REMOVED
from tests.releases import RELEASES, REPOSITORY, WITH_PUBLIC_NAMES, released_tree
from tests.unit.source_support import imported_names

#: A later release put another field of the same type at a position, so only calls by keyword keep their meaning.
REORDERED = {"neon_services.consensus.proposer.Member", "neon_services.wal.xact.XactRecord"}
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


def modules_of(tree, *packages):
    for path in (path for package in packages for path in sorted((tree / package).rglob("*.py"))):
        if path.name != "__main__.py":
            yield ".".join(path.relative_to(tree).with_suffix("").parts).removesuffix(".__init__")


@pytest.mark.parametrize("commit", WITH_PUBLIC_NAMES)
def test_every_released_module_imports_in_a_new_process(commit):
    names = sorted(set(modules_of(released_tree(commit), "neon_services", "simulation")))
    assert len(names) > 200
    subprocess.run([sys.executable, "-c", f"import {', '.join(names)}"], cwd=REPOSITORY, check=True)


def public_names(node):
    """Of the functions, classes, constants and fields that a module or class defines, each with its definition."""
    for child in node.body:
        targets = getattr(child, "targets", None) or [getattr(child, "target", None)]
        targets = [part for target in targets for part in getattr(target, "elts", [target])]
        names = [child.name] if hasattr(child, "name") else [target.id for target in targets if isinstance(target, ast.Name)]
        yield from ((name, child) for name in names if not name.startswith("_"))


def released_definitions(commit):
    tree = released_tree(commit)
    for module in modules_of(tree, "neon_services"):
        source = tree.joinpath(*module.split("."))
        source = source / "__init__.py" if source.is_dir() else source.with_suffix(".py")
        yield from ((module, *found) for found in public_names(ast.parse(source.read_text())))


def is_concrete_class(definition):
    """The members of a protocol are for a program to implement, not to call."""
    return isinstance(definition, ast.ClassDef) and "Protocol" not in map(ast.unparse, definition.bases)


def has_member(owner, name):
    return hasattr(owner, name) or name in getattr(owner, "__annotations__", ()) or f"self.{name} =" in inspect.getsource(owner)


@pytest.mark.long
@pytest.mark.parametrize("commit", WITH_PUBLIC_NAMES)
def test_the_names_and_methods_of_a_release_exist(commit):
    missing = []
    for module, name, definition in released_definitions(commit):
        if not hasattr(import_module(module), name):
            missing.append(f"{module}.{name}")
        elif is_concrete_class(definition):
            today = getattr(import_module(module), name)
            members = [inner for inner, node in public_names(definition) if not isinstance(node, ast.AnnAssign)]
            missing += [f"{module}.{name}.{inner}" for inner in members if not has_member(today, inner)]
    assert not missing, "add these to neon_services/compat/tables.py:\n" + "\n".join(missing)


class Parameters(NamedTuple):
    positional: list[str]
    keywords: list[str]
    optional: set[str]

    @classmethod
    def of_function(cls, node, bound):
        given = node.args
        positional, keywords = [a.arg for a in given.posonlyargs + given.args], [a.arg for a in given.kwonlyargs]
        optional = {*positional[len(positional) - len(given.defaults) :], *compress(keywords, given.kw_defaults)}
        return cls(positional[bound:], keywords, optional)

    @classmethod
    def of_fields(cls, node):
        fields = [f for f in node.body if isinstance(f, ast.AnnAssign) and not re.search("ClassVar|init=False", ast.unparse(f))]
        names = [f.target.id for f in fields]
        optional = {f.target.id for f in fields if f.value and not re.match(r"field\((?!.*default)", ast.unparse(f.value))}
        return cls([], names, optional) if "kw_only" in ast.unparse(node.decorator_list) else cls(names, [], optional)


def released_callables(name, definition, today):
    """Name, released parameters, today's function, and the number of arguments that Python adds to a call of it."""
    if isinstance(definition, FUNCTIONS):
        yield name, Parameters.of_function(definition, 0), today, 0
    elif is_concrete_class(definition):
        methods = {node.name: node for node in definition.body if isinstance(node, FUNCTIONS)}
        if "__init__" in methods:
            yield name, Parameters.of_function(methods["__init__"], 1), today.__init__, 1
        elif "dataclass" in ast.unparse(definition.decorator_list) and not definition.bases:
            yield name, Parameters.of_fields(definition), today.__init__, 1
        elif ast.unparse(definition.bases) == "NamedTuple":
            yield name, Parameters.of_fields(definition), today, 0
        for inner, node in methods.items():
            method, kinds = getattr(today, inner, None), ast.unparse(node.decorator_list)
            if not inner.startswith("_") and callable(method) and not re.search("property|setter", kinds):
                bound = "staticmethod" not in kinds
                yield f"{name}.{inner}", Parameters.of_function(node, bound), getattr(method, "__func__", method), bound


def accepts(function, added, by_position, by_keyword):
    """Whether the call binds, with no argument going to the place of another one."""
    signature = inspect.signature(function)
    try:
        bound = signature.bind(*[None] * added, *by_position, **{name: name for name in by_keyword}).arguments
    except TypeError:
        return False
    return all(bound.get(name) == name for name in by_position if name in signature.parameters)


@pytest.mark.long
@pytest.mark.parametrize("commit", WITH_PUBLIC_NAMES)
def test_the_calls_of_a_release_bind(commit):
    refused = []
    for module, name, definition in released_definitions(commit):
        for what, old, function, added in released_callables(name, definition, getattr(import_module(module), name)):
            calls = [(old.positional, old.keywords)]
            calls += [[[name for name in names if name not in old.optional] for names in calls[0]]]
            if f"{module}.{what}" in REORDERED:
                del calls[0]
            if "_" not in old.positional:
                calls += [([], old.positional + old.keywords)]
            takers = [(function, added), *((adapter, added + 1) for adapter in getattr(function, "load_adapters", list)())]
            refused += [f"{module}.{what}{call}" for call in calls if not any(accepts(*taker, *call) for taker in takers)]
    assert not refused, "add these to neon_services/compat/tables.py:\n" + "\n".join(refused)


@pytest.mark.parametrize("service", ["safekeeper", "pageserver"])
def test_each_route_declares_the_scope_that_the_released_table_gave_it(service):
    released = runpy.run_path(released_tree(RELEASES["0.4.0"]) / f"neon_services/{service}/api/http_access.py")["NEEDS"]
    declared = import_module(f"neon_services.{service}.http_access").NEEDS
    assert len(released) > 25 and {route: declared.get(route) for route in released} == released


def test_what_was_removed_says_what_to_use():
    for path, entries in REMOVED.items():
        for name in entries:
            with pytest.raises(NotImplementedError, match=f"{name} was removed: .*; (use|give) "):
                attrgetter(name)(import_module(path, "neon_services"))()


def test_a_call_that_fits_no_release_gets_the_error_of_today():
    from neon_services.compute.postgres_conf import make_pg_hba

    with pytest.raises(TypeError, match="takes 1 positional argument but 2"):
        make_pg_hba("one", "two")


def test_a_type_error_inside_a_function_does_not_call_it_again():
    from neon_services.pageserver.layers.in_memory import InMemoryLayer

    failing = patch("neon_services.pageserver.layers.in_memory._Columns", side_effect=TypeError("inside"))
    with failing as columns, pytest.raises(TypeError, match="inside"):
        InMemoryLayer(8)
    assert columns.call_count == 1


@pytest.mark.long
def test_no_service_loads_an_adapter():
    programs = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]["scripts"].values()
    code = f"import sys, {', '.join(entry.partition(':')[0] for entry in programs)}; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", code], cwd=REPOSITORY, text=True).split()
    ours = {name.removeprefix("neon_services.compat.") for name in loaded if name.startswith("neon_services.compat.")}
    assert ours == {"former_paths", "restoring", "tables"}


def test_a_former_path_gives_the_same_objects():
    for old, new in ALIASES.items():
        former, current = import_module(old), import_module(new)
        assert current.__name__ == new, "an alias must not lead to another alias"
        if new.startswith(f"{old}."):
            own = [name for name, value in vars(current).items() if getattr(value, "__module__", None) == new]
            own = [name for name in own if name != "__annotate__"]  # Python makes that function for a module's annotations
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
        if not path.name.startswith("test_former_")
        for name in imported_names(path)
        if name not in current and {name, name.rpartition(".")[0]} & ALIASES.keys()
    ]
    assert not found
