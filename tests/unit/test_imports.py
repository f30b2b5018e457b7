"""Imports go downward only, between packages and within them; a service imports no other service."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.unit.source_support import imported_names

REPOSITORY = Path(__file__).resolve().parents[2]
#: From the ground up. A package may import those to its left.
LAYERS = ("ground", "protocols", "wal", "consensus", "lanes", "compute_host", "source")
SERVICES = (
    "storage_broker",
    "safekeeper",
    "pageserver",
    "walproposer",
    "compute",
    "compute_agent",
    "control_plane",
    "proxy",
)
#: Stands above the services, which it starts as processes: it imports none of them, and they do not import it.
TOOLS = ("local",)
#: Read what services have written, and need their formats for that; no service imports them.
READERS = {
    "storage_scrubber": ("safekeeper", "pageserver"),
    "mirror": ("safekeeper", "pageserver", "control_plane"),
    "admin": ("local", "developer"),
    "developer": (),
    "pytest_plugin": ("developer",),
}
PACKAGES = (*LAYERS, *SERVICES, *TOOLS, *READERS)
FOLDERS = sorted(
    str(path.parent.relative_to(REPOSITORY / "neon_services")) for path in REPOSITORY.glob("neon_services/*/**/__init__.py")
)


def imported(path: Path) -> list[tuple[str, ...]]:
    """The modules of neon_services that a file imports."""
    return [tuple(name.split(".")[1:]) for name in imported_names(path) if name.startswith("neon_services.")]


def test_the_list_of_packages_is_complete() -> None:
    found = {path.parent.name for path in REPOSITORY.glob("neon_services/*/__init__.py")}
    assert found == set(PACKAGES)


@pytest.mark.parametrize("package", PACKAGES)
def test_imports_between_packages(package: str) -> None:
    allowed = (
        {package, *LAYERS[: LAYERS.index(package)]} if package in LAYERS else {package, *LAYERS, *READERS.get(package, ())}
    )
    upward = [
        f"{path.relative_to(REPOSITORY)} imports {'.'.join(parts)}"
        for path in sorted((REPOSITORY / "neon_services" / package).rglob("*.py"))
        for parts in imported(path)
        if parts[0] in PACKAGES and parts[0] not in allowed
    ]
    assert not upward


@pytest.mark.parametrize("package", FOLDERS)
def test_no_cycles_between_the_rooms_of_a_package(package: str) -> None:
    """A room is a file of the package, or a folder with all that is in it."""
    folder, prefix = REPOSITORY / "neon_services" / package, tuple(package.split("/"))
    needs: dict[str, set[str]] = {}
    for path in folder.rglob("*.py"):
        if path.name == "__init__.py":
            continue
        room = path.relative_to(folder).parts[0].removesuffix(".py")
        found = {parts[len(prefix)] for parts in imported(path) if parts[: len(prefix)] == prefix and len(parts) > len(prefix)}
        needs.setdefault(room, set()).update(found - {room})
    while free := [room for room, others in needs.items() if not others & needs.keys()]:
        for room in free:
            del needs[room]
    assert not needs, f"these import each other: { {room: others & needs.keys() for room, others in needs.items()} }"


def test_nothing_that_is_installed_imports_the_simulation_or_tests() -> None:
    for path in (REPOSITORY / "neon_services").rglob("*.py"):
        assert "import simulation" not in path.read_text() and "from simulation" not in path.read_text(), path


@pytest.mark.parametrize(
    ("module", "unneeded"),
    [
        ("pageserver.main", "botocore psycopg"),
        ("proxy.main", "numpy psycopg"),
        ("local.supervisor", "asyncio cryptography msgspec ssl"),
    ],
)
def test_an_idle_process_holds_no_large_library_that_it_does_not_use(module: str, unneeded: str) -> None:
    script = f"import sys, neon_services.{module}; print(*sys.modules)"
    loaded = set(subprocess.check_output([sys.executable, "-c", script], text=True).split())
    assert not loaded & set(unneeded.split())
