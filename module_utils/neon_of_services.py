"""Code of the services for plugins on the control node, where the package neon_services is not installed."""

import importlib.util
from pathlib import Path
from types import ModuleType


def load(path: str) -> ModuleType:
    """Import a file by its ``path`` below neon_services/. The file must import nothing from there."""
    source = Path(__file__).resolve().parents[1] / "neon_services" / path
    spec = importlib.util.spec_from_file_location(f"neon_{source.stem}_of_services", source)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
