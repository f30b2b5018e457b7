"""Applies tables.py to a module that has just been imported.

Invariant: it imports nothing. What a table names is loaded when a program first uses it, which no service does.
"""

import functools
from collections.abc import Callable
from importlib import import_module
from operator import attrgetter
from types import ModuleType
from typing import Any, NoReturn

from neon_services.compat.tables import CALLS, LOGGERS, NAMES, REMOVED, RENAMED, OldCallTest

_TOP = __name__.partition(".")[0]
PATHS = frozenset(_TOP + path for table in (NAMES, RENAMED, CALLS, REMOVED, LOGGERS) for path in table)


def restore(path: str, module: ModuleType) -> None:
    """Give the module what releases offered under this path."""
    key = path.removeprefix(_TOP)
    loaders: dict[str, Callable[[], Any]] = {}
    for source, entries in NAMES.get(key, {}).items():
        for entry in entries.split():
            name, _, there = entry.partition("=")
            loaders[name] = functools.partial(_load, source, there or name)
    for name, advice in REMOVED.get(key, {}).items():
        loaders[name] = functools.partial(_refusal, f"{path}.{name} was removed: {advice}")
    if key in LOGGERS:
        loaders["log"] = lambda: import_module("logging").getLogger(path)
    for name in [name for name in loaders if "." in name]:
        setattr(*_place(module, name), _Member(loaders.pop(name)))
    if loaders:
        _offer(module, loaders)
    for entry in RENAMED.get(key, "").split():
        name, _, current = entry.partition("=")
        setattr(*_place(module, name), _Renamed(current))
    for name, (adapters, is_old) in CALLS.get(key, {}).items():
        owner, attribute = _place(module, name)
        found = vars(owner).get(attribute) or getattr(owner, attribute)
        if isinstance(found, classmethod):
            setattr(owner, attribute, classmethod(_accepting_old_calls(found.__func__, adapters, is_old)))
        else:
            setattr(owner, attribute, _accepting_old_calls(found, adapters, is_old))


def _place(module: ModuleType, name: str) -> tuple[Any, str]:
    owner, _, attribute = name.rpartition(".")
    return getattr(module, owner) if owner else module, attribute


def _load(source: str, name: str) -> Any:
    found = import_module(source, _TOP)
    for part in name.split("."):
        found = vars(found)[part]  # not getattr, which would bind a class method to the adapter's class
    return found


def _refusal(message: str) -> Callable[..., NoReturn]:
    def removed(*args: object, **kwargs: object) -> NoReturn:
        raise NotImplementedError(message)

    return removed


def _offer(module: ModuleType, loaders: dict[str, Callable[[], Any]]) -> None:
    earlier = vars(module).get("__getattr__")

    def attribute(name: str) -> Any:
        if name in loaders:
            return loaders[name]()
        if earlier is None:
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
        return earlier(name)

    vars(module)["__getattr__"] = attribute


class _Member:
    """A method or property that is loaded when it is used."""

    def __init__(self, load: Callable[[], Any]) -> None:
        self._load = load

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return self._load().__get__(instance, owner)


class _Renamed:
    """Stands for another attribute of the same object, or with dots for one of a part of it."""

    def __init__(self, current: str) -> None:
        self._current = current

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return getattr(owner, self._current, self) if instance is None else attrgetter(self._current)(instance)

    def __set__(self, instance: object, value: object) -> None:
        part, _, name = self._current.rpartition(".")
        setattr(attrgetter(part)(instance) if part else instance, name, value)


def _binds(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    try:
        import_module("inspect").signature(function).bind(*args, **kwargs)
    except TypeError:
        return False
    return True


def _accepting_old_calls(current: Callable[..., Any], adapters: str, is_old: OldCallTest | None) -> Callable[..., Any]:
    source, _, names = adapters.partition(":")

    def load_adapters() -> list[Callable[..., Any]]:
        return [_load(f".compat.adapters.{source}", name) for name in names.split()]

    def adapter_for(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Callable[..., Any] | None:
        return next((adapter for adapter in load_adapters() if _binds(adapter, (current, *args), kwargs)), None)

    @functools.wraps(current)
    def call(*args: Any, **kwargs: Any) -> Any:
        adapter = adapter_for(args, kwargs) if is_old is not None and is_old(args, kwargs) else None
        if adapter is None:
            try:  # at once, so that today's calls do not pay for a look at the signature
                return current(*args, **kwargs)
            except TypeError:
                if _binds(current, args, kwargs) or (adapter := adapter_for(args, kwargs)) is None:
                    raise
        return adapter(current, *args, **kwargs)

    vars(call)["load_adapters"] = load_adapters
    return call
