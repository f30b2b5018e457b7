"""Which Python files of the repository import a file, or name it in a string, as for ``python -m``."""

import functools
import re
from collections import defaultdict

from tests.shards import REPOSITORY

_PACKAGES = ("neon_services", "simulation", "tests", "lab", "debian_images", "module_utils")
#: They name modules and test nothing in a shard, or `make check` runs them anyway.
_IGNORED = ("tests/benchmarks/", "tests/shards/", "tests/unit/")
_MENTION = re.compile(rf"\b((?:{'|'.join(_PACKAGES)})(?=\.| import )[\w.]*)(?: import (\([^)]*\)|.*))?")


@functools.cache
def _by_module() -> dict[str, set[str]]:
    found = defaultdict(set)
    for file in (file for package in _PACKAGES for file in (REPOSITORY / package).rglob("*.py")):
        if file.is_file() and not (path := str(file.relative_to(REPOSITORY))).startswith(_IGNORED):
            for module, names in _MENTION.findall(file.read_text(errors="replace")):
                for name in (module, *(f"{module}.{name}" for name in re.findall(r"\w+", names))):
                    found[name].add(path)
    return found


def importers(path: str) -> set[str]:
    """Also of a file that was deleted."""
    module = re.fullmatch(r"(.*?)(/__(init|main)__)?\.py", path)
    return _by_module().get(module[1].replace("/", "."), set()) if module else set()
