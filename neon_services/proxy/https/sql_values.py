"""Values between JSON and Postgres's text, as clients of Neon's ``/sql`` expect them. Pure functions."""

import json
import math
import re
from typing import Any

import msgspec

from neon_services.proxy.https.data_rows import AS_BOOLEAN, AS_FLOAT, AS_INTEGER, AS_JSON, AS_STRING

_BOOL, _TEXT, _JSON = 16, 25, (114, 3802)
_INTEGERS, _FLOATS = (21, 23), (700, 701)  # an int8 does not fit into JavaScript's numbers
#: Postgres's built-in arrays whose elements stay text. That of boxes is left out, because commas do not separate its elements.
_TEXT_ARRAYS = (
    "143 271 629 651 719 775 791 1001 1002 1003 1006 1008 1009 1010 1011 1012 1013 1014 1015 1016 1017 1018 1019 1027 1028 "
    "1034 1040 1041 1115 1182 1183 1185 1187 1231 1270 1561 1563 2201 2207 2208 2209 2210 2211 2287 2949 2951 3221 3643 "
    "3644 3645 3735 3770 3905 3907 3909 3911 3913 3927 4073 4090 4097 4192 6150 6151 6152 6153 6155 6157 6442 6491"
)
_ELEMENT = {199: 114, 1000: 16, 1005: 21, 1007: 23, 1021: 700, 1022: 701, 3807: 3802}
_ELEMENT |= dict.fromkeys(map(int, _TEXT_ARRAYS.split()), _TEXT)
_KINDS = {_BOOL: AS_BOOLEAN} | dict.fromkeys(_INTEGERS, AS_INTEGER) | dict.fromkeys(_FLOATS, AS_FLOAT)
_KINDS |= dict.fromkeys(_JSON, AS_JSON) | dict.fromkeys(_ELEMENT, 0)
#: One search finds the nearest mark. A search for each could read the rest of the array for every item.
_QUOTE_OR_BRACE, _QUOTE_OR_ESCAPE = re.compile('["{}]'), re.compile(r'["\\]')


def parse_body(content: str | bytearray) -> Any:
    """Parse a request. Its fractions keep their text, which a float would round. Raises ValueError."""
    return json.loads(content, parse_float=msgspec.Raw, parse_constant=msgspec.Raw)


def to_text(value: Any) -> str | None:
    """Convert a JSON parameter to Postgres's text. None is NULL. Raises UnicodeEncodeError."""
    if value is None or isinstance(value, str):
        return value
    return _array_item(value) if isinstance(value, list) else _dump(value)


def _dump(value: Any) -> str:
    return msgspec.json.encode(value).decode()


def _array_item(value: Any) -> str:
    if isinstance(value, list):
        return "{" + ",".join(map(_array_item, value)) + "}"
    if value is None:
        return "NULL"
    if isinstance(value, dict | str):
        text = value if isinstance(value, str) else _dump(value)
        # not JSON's escapes: Postgres reads \n in an array as the letter n
        return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'
    return _dump(value)


def plain_kind(type_oid: int) -> int:
    """Return how ``data_rows`` writes values of this type, or 0 for an array, which needs ``to_json``."""
    return _KINDS.get(type_oid, AS_STRING)


def to_json(text: str | None, type_oid: int) -> Any:
    """Convert Postgres's text to a JSON value. What JSON cannot represent without loss stays text. Raises ValueError."""
    if text is None:
        return None
    if type_oid == _BOOL:
        return text == "t"
    if type_oid in _INTEGERS:
        return int(text)
    if type_oid in _FLOATS:
        number = float(text)
        return number if math.isfinite(number) else text
    if type_oid in _JSON:
        return msgspec.Raw(text)  # parsing would round its numbers
    element = _ELEMENT.get(type_oid)
    return text if element is None else _parse_array(text, element)


def _parse_array(text: str, element: int) -> list[Any]:
    """Parse an array's text, such as ``{1,NULL}`` or ``[0:1]={{"a b"},{c}}``, ignoring the bounds. Raises ValueError."""
    at = text.index("{")
    stack: list[list[Any]] = []
    while True:
        char = text[at : at + 1]
        if char == "{":
            stack.append([])
            at += 1
        elif char == "}":
            finished = stack.pop()
            at += 1
            if not stack:
                return finished
            stack[-1].append(finished)
        elif char == ",":
            at += 1
        elif char == '"':
            item, at = _quoted(text, at + 1)
            stack[-1].append(to_json(item, element))
        else:
            end = _find(_QUOTE_OR_BRACE, text, at)
            stack[-1] += [None if item == "NULL" else to_json(item, element) for item in text[at:end].split(",") if item]
            at = end


def _quoted(text: str, at: int) -> tuple[str, int]:
    """Return the item that begins after a quotation mark, and the position after its end."""
    parts: list[str] = []
    while True:
        mark = _find(_QUOTE_OR_ESCAPE, text, at)
        if text[mark] == '"':
            return "".join([*parts, text[at:mark]]), mark + 1
        parts.append(text[at:mark] + text[mark + 1 : mark + 2])
        at = mark + 2


def _find(marks: re.Pattern[str], text: str, at: int) -> int:
    if found := marks.search(text, at):
        return found.start()
    raise ValueError(f"the array {text[:80]!r} is not terminated")
