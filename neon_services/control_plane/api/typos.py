"""Finds misspelled fields in a request's body.

Unknown fields are ignored, because Neon's clients send some. But ignoring ``source_timestmp`` would restore the wrong data.
"""

import difflib
import functools
from collections.abc import Callable, Iterator

import msgspec

_SIMILAR = 0.93  # one missing or doubled letter in a name of eight, one wrong letter in a name of fifteen

#: msgspec evaluates the annotations at each call.
fields_of: Callable[[type], tuple[msgspec.structs.FieldInfo, ...]] = functools.cache(msgspec.structs.fields)


def misspelled(decoded: object, given: object) -> Iterator[tuple[str, str]]:
    """The unknown fields of the JSON value ``given`` that resemble an absent one, each with that name."""
    if isinstance(decoded, list) and isinstance(given, list):
        for pair in zip(decoded, given, strict=True):
            yield from misspelled(*pair)
    elif isinstance(decoded, msgspec.Struct) and isinstance(given, dict):
        known = {field.encode_name: field.name for field in fields_of(type(decoded))}
        absent = [name for name in known if name not in given]
        for name, value in given.items():
            if name in known:
                yield from misspelled(getattr(decoded, known[name]), value)
            elif similar := [one for one in absent if _resembles(name, one)]:
                yield name, similar[0]


def _resembles(name: str, known: str) -> bool:
    """A longer form, such as a plural, may be a field of Neon's."""
    is_near = abs(len(name) - len(known)) <= 1 and not name.startswith(known)
    return is_near and difflib.SequenceMatcher(None, name, known).ratio() >= _SIMILAR
