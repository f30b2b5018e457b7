"""Finds misspelled and misplaced fields in a request's body.

Unknown fields are ignored, because Neon's clients send some. But ignoring ``source_timestmp`` would restore the wrong data.
"""

import functools
import re
from collections.abc import Callable, Iterator

import msgspec

from neon_services.ground.text import common_prefix

_LETTERS_MIN = 6  # shorter names that differ in one letter are different words

#: msgspec evaluates the annotations at each call.
fields_of: Callable[[type], tuple[msgspec.structs.FieldInfo, ...]] = functools.cache(msgspec.structs.fields)


def misspelled(decoded: object, given: object) -> Iterator[tuple[str, str]]:
    """Yield each unknown field of the JSON value ``given`` that resembles an absent field, with that field's name."""
    if isinstance(decoded, list) and isinstance(given, list):
        for pair in zip(decoded, given, strict=True):
            yield from misspelled(*pair)
    elif isinstance(decoded, msgspec.Struct) and isinstance(given, dict):
        known = _values(decoded)
        for name, value in given.items():
            if name in known:
                yield from misspelled(known[name], value)
                continue
            for other, inner in known.items():
                if other not in given and _resembles(name, other):
                    yield name, other
                elif isinstance(inner, msgspec.Struct) and name in _values(inner) and name not in given.get(other, ()):
                    yield name, f"{other}.{name}"


def _values(decoded: msgspec.Struct) -> dict[str, object]:
    return {field.encode_name: getattr(decoded, field.name) for field in fields_of(type(decoded))}


def _resembles(name: str, known: str) -> bool:
    """Return whether two names differ only in case, separators, and one edit or swap. A plural may be a field of Neon's."""
    one, other = (re.sub("[_-]", "", text.lower()) for text in (name, known))
    if len(other) < _LETTERS_MIN or one == f"{other}s":
        return one == other
    same = len(common_prefix([one, other]))
    one, other = one[same:], other[same:]
    return one[1:] in (other, other[1:]) or one == other[1:] or one == other[1::-1] + other[2:]
