"""Drafts of the state: rules alter them as if they were copies of everything, and only what a rule takes out is copied.

So a decision costs what it changes, and not what there is. Invariant: no draft, and no later state, changes a state that
somebody reads; what did not change is shared by all of them.
"""

from collections.abc import MutableMapping
from functools import cache
from typing import Any, TypeVar, get_args, get_origin, get_type_hints

import msgspec
from msgspec.structs import replace

from neon_services.control_plane.state.merge_patch import Document, make_patch
from neon_services.control_plane.state.model import State

K = TypeVar("K")
V = TypeVar("V", bound=msgspec.Struct)


@cache
def _maps_of(kind: type) -> dict[str, tuple[Any, ...]]:
    """Return the fields of a part of the state that are maps of other parts, with the types of their keys and entries."""
    maps = {name: get_args(hint) for name, hint in get_type_hints(kind).items() if get_origin(hint) is dict}
    return {name: types for name, types in maps.items() if isinstance(types[1], type) and issubclass(types[1], msgspec.Struct)}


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
        """Return the changes to this map as a patch."""
        patch: Document = {}
        for key in self._touched:
            if key not in self:
                if key in self._before:
                    patch[str(key)] = None
            elif key not in self._before:
                patch[str(key)] = msgspec.to_builtins(self[key])
            elif inner := _difference(self._before[key], self[key]):
                patch[str(key)] = inner
        return patch


def make_draft(state: State) -> State:
    """Return a draft of the state, which a rule may alter."""
    return State(**{name: _DraftMap(getattr(state, name)) for name in _maps_of(State)})


def patch_of(draft: State) -> Document:
    """Return a rule's changes to a draft as a patch, which is empty if nothing differs."""
    patches = {name: getattr(draft, name).patch() for name in _maps_of(State)}
    return {name: patch for name, patch in patches.items() if patch}


def _difference(old: V, new: V) -> Document:
    """Return the patch between two values' documents.

    Equal entries of maps, such as a thousand branches, are only compared.
    """
    maps: Document = {name: {} for name in _maps_of(type(old)) if getattr(old, name) and getattr(new, name)}
    patch = make_patch(msgspec.to_builtins(replace(old, **maps)), msgspec.to_builtins(replace(new, **maps)))
    for name in maps:
        before, after = getattr(old, name), getattr(new, name)
        changed = {key: entry for key, entry in after.items() if before.get(key) != entry}
        former = {key: entry for key, entry in before.items() if key in changed or key not in after}
        if inner := make_patch(msgspec.to_builtins(former), msgspec.to_builtins(changed)):
            patch[name] = inner
    return patch


def state_after(before: V, document: Document, patch: Document) -> V:
    """Return the state, or the part of it, for a document that ``patch`` has made from that of ``before``.

    Raises msgspec.ValidationError.
    """
    maps = {name: types for name, types in _maps_of(type(before)).items() if isinstance(patch.get(name, {}), dict)}
    after = msgspec.convert(document | {name: {} for name in maps}, type(before), str_keys=True)
    for name, (key_type, entry_type) in maps.items():
        entries = dict(getattr(before, name)) if name in patch else getattr(before, name)
        for text, change in patch.get(name, {}).items():
            key = msgspec.convert(text, key_type, strict=False)
            if change is None:
                entries.pop(key, None)
            elif key in entries and isinstance(change, dict):
                entries[key] = state_after(entries[key], document[name][text], change)
            else:
                entries[key] = msgspec.convert(document[name][text], entry_type, str_keys=True)
        setattr(after, name, entries)
    return after
