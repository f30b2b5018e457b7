"""Values between JSON and Postgres's text, as clients of Neon's ``/sql`` expect them. Pure functions."""

import json
from typing import Any

import msgspec

from neon_services.proxy.https.data_rows import AS_BOOLEAN, AS_FLOAT, AS_INTEGER, AS_JSON, AS_STRING, IN_ARRAY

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
_KINDS |= dict.fromkeys(_JSON, AS_JSON)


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


def kind_of(type_oid: int) -> int:
    """Return how ``data_rows`` writes values of this type."""
    return kind_of(_ELEMENT[type_oid]) | IN_ARRAY if type_oid in _ELEMENT else _KINDS.get(type_oid, AS_STRING)
