"""Drafts of the state: rules alter them as if they were copies of everything, and only what a rule takes out is copied.

So a decision costs what it changes, and not what there is. Invariant: no draft, and no later state, changes a state that
somebody reads; what did not change is shared by all of them.
"""

from collections.abc import MutableMapping
from typing import Any, TypeVar, get_args, get_type_hints

import msgspec

from neon_services.control_plane.state.merge_patch import Document, make_patch
from neon_services.control_plane.state.model import State

K = TypeVar("K")
V = TypeVar("V")

#: The maps that the state consists of, with the type of their keys, which are texts in the log.
_KEYS: dict[str, type[int] | type[str]] = {name: get_args(hint)[0] for name, hint in get_type_hints(State).items()}


def _copy(entry: V) -> V:
    return msgspec.convert(msgspec.to_builtins(entry), type(entry))


class _DraftMap(dict[K, V]):
    """A map whose entries are copied when they are taken out."""

    def __init__(self, entries: dict[K, V]) -> None:
        super().__init__(entries)
        self._before = entries
        self._touched: dict[K, None] = {}  # in this order

    def __getitem__(self, key: K) -> V:
        if key not in self._touched:
            self[key] = _copy(super().__getitem__(key))
        return super().__getitem__(key)

    def __setitem__(self, key: K, value: V) -> None:
        self._touched[key] = None
        super().__setitem__(key, value)

    def __delitem__(self, key: K) -> None:
        self._touched[key] = None
        super().__delitem__(key)

    def pop(self, key: K, *default: Any) -> Any:
        if default and key not in self:
            return default[0]
        value = self[key]
        del self[key]
        return value

    # dict's own ones would hand out entries that others read; these take them out by the methods above
    get = MutableMapping.get  # type: ignore[assignment]
    clear = MutableMapping.clear  # type: ignore[assignment]
    popitem = MutableMapping.popitem  # type: ignore[assignment]
    setdefault = MutableMapping.setdefault  # type: ignore[assignment]
    update = MutableMapping.update  # type: ignore[assignment]
    values = MutableMapping.values  # type: ignore[assignment]
    items = MutableMapping.items  # type: ignore[assignment]

    def patch(self) -> Document:
        """What became different."""
        patch: Document = {}
        for key in self._touched:
            if key not in self:
                if key in self._before:
                    patch[str(key)] = None
            elif key not in self._before:
                patch[str(key)] = msgspec.to_builtins(self[key])
            elif inner := make_patch(msgspec.to_builtins(self._before[key]), msgspec.to_builtins(self[key])):
                patch[str(key)] = inner
        return patch


def make_draft(state: State) -> State:
    """What a rule may alter."""
    return State(**{name: _DraftMap(getattr(state, name)) for name in _KEYS})


def patch_of(draft: State) -> Document:
    """What a rule has altered; empty when nothing is different."""
    patches = {name: getattr(draft, name).patch() for name in _KEYS}
    return {name: patch for name, patch in patches.items() if patch}


def state_after(before: State, document: Document, patch: Document) -> State:
    """The state that a document says, which a patch has made of the one before. Raises msgspec.ValidationError."""
    known = {name: part for name, part in patch.items() if name in _KEYS}
    parts = {name: part for name, part in known.items() if isinstance(part, dict)}  # else the whole map is another one
    changed: Document = {name: document[name] for name in known.keys() - parts.keys() if name in document}
    for name, part in parts.items():
        changed[name] = {key: document[name][key] for key in part if key in document[name]}
    new = msgspec.convert(changed, State, str_keys=True)
    maps: dict[str, Any] = {name: getattr(new, name) for name in known}
    for name, part in parts.items():
        maps[name] = getattr(before, name) | maps[name]
        for key in [key for key in part if key not in document[name]]:
            maps[name].pop(_KEYS[name](key), None)
    return msgspec.structs.replace(before, **maps)
