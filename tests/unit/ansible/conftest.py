"""Imports modules and plugins the way Ansible does: by file, with module_utils below ``ansible.module_utils``."""

import base64
import importlib.util
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType

import ansible.module_utils
import pytest

ROOT = Path(__file__).resolve().parents[3]


def _load(path: Path, name: str) -> ModuleType:
    spec = importlib.util.spec_from_file_location(name, path)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module
    spec.loader.exec_module(module)
    return module


@pytest.fixture(scope="session")
def load() -> Callable[[str], ModuleType]:
    """Load a file of the repository such as ``library/neon_timeline.py``."""
    ansible.module_utils.__path__.append(str(ROOT / "module_utils"))

    def by_path(path: str) -> ModuleType:
        if path.startswith("module_utils/"):
            return importlib.import_module(f"ansible.module_utils.{Path(path).stem}")
        package = "ansible.modules" if path.startswith("library/") else f"under_test.{Path(path).parent.name}"
        return _load(ROOT / path, f"{package}.{Path(path).stem}")

    return by_path


@pytest.fixture(scope="session")
def problems(load: Callable[[str], ModuleType]) -> Callable[..., list[str]]:
    """What is wrong with an inventory: a function of its groups and host variables."""
    return load("filter_plugins/neon_inventory.py").problems


def encoded(secret):
    """What the filter b64encode makes of it. ansible-core 2.22 and later hide a vault's values in all output."""
    return base64.b64encode(secret.encode()).decode()
