"""Splits SQL into tokens, and replaces its literals by parameters. Pure.

Invariant: text that may be part of a literal or a comment is never kept. So the rest of a statement is cut off where its
meaning depends on ``standard_conforming_strings``, where a literal or a comment does not end, and at a dollar quote whose tag
was not UTF-8, because different tags then look alike.
"""

import itertools
import re
from collections.abc import Iterator
from typing import NamedTuple

CUT = "…"
_LETTER = r"A-Za-z_\x80-\U0010ffff"
_TOKEN = re.compile(
    rf"""(?P<space>\s+|--[^\r\n]*)
    |(?P<comment>/\*)
    |(?P<string>[Ee]'(?:[^'\\]|''|\\.)*+'
        |(?:[BbXxNn]|[Uu]&)?'(?:[^'\\]|''|\\(?!'))*+'
        |(?P<tag>\$(?![^$\s]*\ufffd)(?:[{_LETTER}][{_LETTER}0-9]*)?\$).*?(?P=tag))
    |(?P<parameter>\$[0-9]+)
    |(?P<name>(?:[Uu]&)?"(?:[^"]|"")*+")
    |(?P<word>[{_LETTER}][{_LETTER}0-9$]*)
    |(?P<number>\.?[0-9](?:[Ee][+-][0-9]|\w|\.(?!\.))*)
    |(?P<cut>['"$])
    |(?P<symbol>::|.)""",
    re.VERBOSE | re.DOTALL | re.ASCII,
)
_COMMENT_MARK = re.compile(r"/\*|\*/")
_TYPES_WITH_MODIFIERS = frozenset(
    {"bit", "char", "character", "decimal", "float", "interval", "numeric", "time", "timestamp", "timestamptz", "timetz"}
    | {"varbit", "varchar", "varying", "vector", "halfvec", "current_timestamp", "localtimestamp"}
)
_WITH_SETTINGS = frozenset({"role", "user", "database", "system", "function", "procedure", "or"})
_AFTER_POSITIONS = frozenset(
    {"limit", "offset", "fetch", "for", "having", "window", "union", "intersect", "except", "on", "returning", "select", ";"}
)
_DIGITS_MAX = {"modifiers": 5, "positions": 3, "": 0}
_AFTER_POSITION = _AFTER_POSITIONS | {"", ",", ")", "asc", "desc", "nulls", "order", "using"}


class Token(NamedTuple):
    kind: str  #: the name of a group in ``_TOKEN``
    text: str
    is_spaced: bool  #: space or a comment precedes it

    @property
    def key(self) -> str:
        return self.text.lower() if self.kind in ("word", "symbol") else self.text


def _comment_end(text: str, start: int) -> int | None:
    depth = 0
    for mark in _COMMENT_MARK.finditer(text, start):
        depth += 1 if mark[0] == "/*" else -1
        if not depth:
            return mark.end()
    return None


def tokens(text: str) -> Iterator[Token]:
    """Yield the tokens without space and comments. A token of the kind "cut" stands for all the rest."""
    position, is_spaced = 0, False
    while found := _TOKEN.match(text, position):
        kind = str(found.lastgroup)
        end = _comment_end(text, position) if kind == "comment" else found.end()
        if kind == "cut" or end is None:
            yield Token("cut", CUT, is_spaced)
            return
        if kind not in ("space", "comment"):
            yield Token(kind, found[0], is_spaced)
        position, is_spaced = end, kind in ("space", "comment")


def joined(parts: list[Token]) -> str:
    return "".join(" " * part.is_spaced + part.text for part in parts).lstrip()


def _syntax_numbers(parts: list[Token]) -> set[int]:
    """Return the places of the integers that are no values: modifiers of types, and positions in ORDER BY and GROUP BY."""
    keys, places, lists = ["", *(part.key for part in parts), ""], set[int](), [""]
    for place, part in enumerate(parts):
        before, key, after = keys[place : place + 3]
        if key in ("(", "["):
            lists.append("modifiers" if key == "(" and before in _TYPES_WITH_MODIFIERS else "")
        elif key in (")", "]"):
            lists = lists[:-1] or [""]
        elif key == "by" and before in ("order", "group"):
            lists[-1] = "positions"
        elif key in _AFTER_POSITIONS:
            lists[-1] = ""
        elif part.kind == "number" and key.isdecimal() and len(key) <= _DIGITS_MAX[lists[-1]]:
            places |= {place} if before in ("(", ",", "by") and after in _AFTER_POSITION else set()
    return places


def _setting_value(parts: list[Token]) -> int:
    """Return the place at which the value of a SET begins, which needs no quotes, or else the number of tokens."""
    keys = [part.key for part in parts]
    for place, key in enumerate(keys):
        is_command = place == 0 or keys[place - 1] == ";" or (keys[0] in ("alter", "create") and keys[1] in _WITH_SETTINGS)
        if key == "set" and is_command:
            rest = itertools.takewhile(lambda at: keys[at] != ";", range(place, len(keys)))
            if (sign := next((at for at in rest if keys[at] in ("=", "to")), None)) is not None:
                return sign + 1
    return len(parts)


def without_literals(text: str) -> str:
    """Return a statement on one line, without its comments, and with a new parameter in the place of each literal."""
    parts = list(tokens(text))
    used = [int(part.text[1:]) for part in parts if part.kind == "parameter" and len(part.text) < 8]
    numbers, kept, value = itertools.count(max(used, default=0) + 1), _syntax_numbers(parts), _setting_value(parts)
    for place, part in enumerate(parts):
        is_value = place >= value and part.kind in ("word", "name")
        if is_value or (part.kind in ("string", "number") and place not in kept):
            is_spaced = part.is_spaced or (place > 0 and parts[place - 1].kind == "word")  # as in interval'1 day'
            parts[place] = Token("parameter", f"${next(numbers)}", is_spaced)
    return joined(parts)
