"""Names in the source."""

import ast
import gc
from collections.abc import Iterator
from pathlib import Path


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
