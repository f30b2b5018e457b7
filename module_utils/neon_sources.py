"""Finds the source files that a program of this project imports, and so depends on.

Invariant: the digest of a program changes with every file that it can import, with the C sources of every library that it can
load, and with nothing else of this project. So a new release is a reason to restart those services whose digest it changes.
"""

import functools
import re
from pathlib import Path

from .neon_artifacts import digest, tree_digest

PACKAGE = "neon_services"
# Who imports the module on the left can load a library that is made of these directories.
C_SOURCES = {
    f"{PACKAGE}/ground/libraries.py": ("neon_native", "postgres_ext/inline_redo", "postgres_ext/waldec"),
    f"{PACKAGE}/wal/redo_helper.py": ("postgres_ext/redo",),
    f"{PACKAGE}/compute/node/node.py": ("postgres_ext/neon",),
}
# The module on the left serves the files of this directory.
DATA = {f"{PACKAGE}/control_plane/console/files.py": f"{PACKAGE}/control_plane/console/static"}


# Any dotted name, also in a string (``python -m``); and what is imported from it, which may be modules, too.
_MENTION = re.compile(rf"\b({PACKAGE}[\w.]*)(?: import (\([^)]*\)|[^\n]*))?")


@functools.cache
def _mentioned(path: Path) -> frozenset[str]:
    """Return the names in a file that may be modules of this project: all that it can import, wherever it does so."""
    names = set()
    for module, imported in _MENTION.findall(path.read_text()):
        names |= {module, *(f"{module}.{name}" for name in re.findall(r"\w+", imported))}
    return frozenset(names)


@functools.cache
def _files(project: Path, name: str) -> tuple[Path, ...]:
    """Return the file of a module and those of its enclosing packages, or nothing for a name that is no module of ours."""
    around, _, _ = name.rpartition(".")
    place = project.joinpath(*name.split("."))
    here = (path for path in (place / "__init__.py", place.with_suffix(".py")) if path.is_file())
    return (*(_files(project, around) if around else ()), *here)


def python_sources(project: Path, module: str) -> list[str]:
    """Return every file that the module can import, itself included, relative to the project."""
    found: set[Path] = set()
    waiting = list(_files(project, module))
    while waiting:
        path = waiting.pop()
        if path not in found:
            found.add(path)
            waiting += (file for name in _mentioned(path) for file in _files(project, name))
    return sorted(str(path.relative_to(project)) for path in found)


def program_digest(project: Path, module: str, dependencies: str) -> str:
    """Return a digest of everything that decides the behavior of the program whose entry point is in ``module``."""
    files = python_sources(project, module)
    libraries = sorted({folder for file in files for folder in C_SOURCES.get(file, ())})
    return digest(
        dependencies,
        *(digest(file, (project / file).read_text()) for file in files),
        *(tree_digest(project / folder) for folder in libraries),
        *([(project / "postgres_ext/majors.h").read_text()] if libraries else []),
        *(tree_digest(project / DATA[file]) for file in files if file in DATA),
    )
