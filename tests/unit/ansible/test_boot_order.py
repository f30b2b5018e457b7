"""At a boot, the host's address in the mesh exists only from network-online.target on."""

import re
from collections.abc import Callable
from pathlib import Path
from types import ModuleType

import pytest

from tests.unit.ansible.conftest import ROOT

AT_BOOT = [
    path for path in sorted(ROOT.glob("roles/*/templates/*.service.j2")) if "WantedBy=multi-user.target" in path.read_text()
]


@pytest.mark.parametrize("unit", AT_BOOT, ids=lambda path: path.name)
def test_a_service_waits_for_the_address_that_it_listens_on(unit: Path) -> None:
    for setting in ("After", "Wants"):
        assert re.search(rf"(?m)^{setting}=.*\bnetwork-online\.target", unit.read_text())


def test_the_mesh_comes_before_that(load: Callable[[str], ModuleType]) -> None:
    assert "\nBefore=network-online.target\n" in load("library/neon_mesh.py").SERVICE and len(AT_BOOT) > 10
