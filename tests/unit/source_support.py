"""Names in the source, and those of the releases."""

import ast
import gc
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path


def old(path):
    return import_module(f"neon_services.{path}")


def ids():
    names = old("ground.ids")
    return old("pageserver.shard").TenantShardId(names.TenantId(bytes(range(16)))), names.TimelineId(bytes(15) + b"\7")


def imported_names(path: Path) -> Iterator[str]:
    """The full name of all that a file imports with ``from``, also inside functions and for types only."""
    gc.disable()  # CPython 3.11.2 raises a SystemError when it collects garbage inside ast.parse
    try:
        tree = ast.parse(path.read_text())
    finally:
        gc.enable()
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and node.module is not None:
            yield from (f"{node.module}.{alias.name}" for alias in node.names)
