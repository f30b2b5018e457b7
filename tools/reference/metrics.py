"""metrics.md, from the Prometheus collectors that the modules of each service define."""

import importlib
import inspect
from collections.abc import Iterator
from types import ModuleType
from typing import Any
from unittest.mock import MagicMock

from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from tools.reference.pages import ROOT, codes, filled, plain, table

#: Classes from which other modules make metrics.
_BUILDING_BLOCKS = ("HotHistogram", "HotCounter", "UnsuffixedCounter")


def _collectors(module: ModuleType) -> Iterator[Any]:
    """Yield a module's collectors.

    A collector that reads a service's state at each scrape gets mocks, so it has names but no values.
    """
    for name, value in vars(module).items():
        if not inspect.isclass(value):
            if Collector in type(value).__mro__ and type(value).__name__ != "CollectorRegistry":
                yield value
        elif value.__module__ == module.__name__ and Collector in value.__mro__ and name not in _BUILDING_BLOCKS:
            yield value(*(MagicMock() for _ in inspect.signature(value).parameters))


def _row(collector: Collector, family: Metric) -> tuple[str, ...]:
    labels = vars(collector).get("_labelnames") or vars(family).get("_labelnames") or ()
    name = family.name + ("_total" if family.type == "counter" else "")
    kind = "counter (untyped)" if family.type == "unknown" else family.type
    return f"`{name}`", kind, codes(labels), plain(family.documentation)


def page() -> str:
    """Return metrics.md, with a region for each package of neon_services that defines metrics."""
    rows: dict[str, set[tuple[str, ...]]] = {}
    for path in sorted(ROOT.glob("neon_services/*/**/*.py")):
        if any(word in path.read_text() for word in ("prometheus_client", *_BUILDING_BLOCKS)):
            parts = path.relative_to(ROOT).with_suffix("").parts
            for collector in _collectors(importlib.import_module(".".join(parts))):
                rows.setdefault(parts[1], set()).update(_row(collector, family) for family in collector.collect())
    head = ("metric", "type", "labels", "description")
    return filled("metrics.md", {package: table(head, sorted(own)) for package, own in rows.items()})
