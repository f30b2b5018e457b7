"""Results as the JSON of ``/sql``. Pure.

Rows are converted a batch at a time: as Python objects, all of them would take many times their size.
"""

import json
from collections.abc import Iterator

import msgspec

from neon_services.proxy.https import data_rows
from neon_services.proxy.https.large_bodies import SMALL_BYTES
from neon_services.proxy.https.sql_session import MAX_ANSWER_BYTES, AnswerTooLarge, Column, Result
from neon_services.proxy.https.sql_values import plain_kind, to_json

#: Escapes and the names of columns make JSON larger than the rows.
MAX_JSON_BYTES = 4 * MAX_ANSWER_BYTES
_TOO_LARGE = f"response is too large (max is {MAX_JSON_BYTES} bytes of JSON)"
Part = bytes | bytearray
_dump = json.JSONEncoder(ensure_ascii=False).encode


def _plain_rows(result: Result, kinds: list[int], *, arrays: bool) -> Iterator[Part]:
    shape = data_rows.shape_of(kinds, ["" if arrays else f"{_dump(column.name)}:" for column in result.columns])
    for batch in result.batches:
        rows = data_rows.to_json(batch, shape, as_objects=not arrays, most=MAX_JSON_BYTES)
        if rows is None:
            raise AnswerTooLarge(_TOO_LARGE)
        yield rows


def _rows(result: Result, *, raw: bool, arrays: bool) -> Iterator[Part]:
    """Yield the JSON of each batch. Python finishes it if a column is an array, or hides another of its name."""
    names, oids = [column.name for column in result.columns], [column.type_oid for column in result.columns]
    kinds = [data_rows.AS_STRING if raw else plain_kind(oid) for oid in oids]
    if all(kinds) and (arrays or len(set(names)) == len(names)):
        yield from _plain_rows(result, kinds, arrays=arrays)
        return
    if not all(kinds) and any(len(batch) > SMALL_BYTES for batch in result.batches):
        raise ValueError(f"a row with arrays has more than {SMALL_BYTES} bytes")
    kinds = [0 if kind == data_rows.AS_JSON else kind for kind in kinds]  # decoding JSON would round its numbers
    parsed = [(number, oid) for number, oid in enumerate(oids) if not kinds[number]]
    for text in _plain_rows(result, [kind or data_rows.AS_STRING for kind in kinds], arrays=True):
        rows = msgspec.json.decode(b"[" + text + b"]")
        for number, oid in parsed:
            for row in rows:
                row[number] = to_json(row[number], oid)
        yield msgspec.json.encode(rows if arrays else [dict(zip(names, row, strict=True)) for row in rows])[1:-1]


def _field(column: Column) -> dict[str, str | int]:
    return {
        "name": column.name,
        "dataTypeID": column.type_oid,
        "tableID": column.table_oid,
        "columnID": column.number,
        "dataTypeSize": column.size,
        "dataTypeModifier": column.modifier,
        "format": "text",
    }


def _parts(result: Result, *, raw: bool, arrays: bool) -> Iterator[Part]:
    yield f'{{"fields": {_dump([_field(column) for column in result.columns])}, "rows": ['.encode()
    for number, rows in enumerate(_rows(result, raw=raw, arrays=arrays)):
        yield b"," + rows if number else rows
    command, *counts = result.tag.split(" ")
    count = int(counts[-1]) if counts and counts[-1].isdecimal() else None
    yield f"], {_dump({'command': command, 'rowCount': count, 'rowAsArray': arrays})[1:]}".encode()


def encode_answer(results: list[Result], array_modes: list[bool], *, raw: bool, is_batch: bool) -> list[Part]:
    """Encode the body of the answer, in parts. Raises ValueError or AnswerTooLarge."""
    parts, size = list[Part]([b'{"results": ['] if is_batch else []), 0
    for number, (result, arrays) in enumerate(zip(results, array_modes, strict=True)):
        parts += [b", "] if number else []
        for part in _parts(result, raw=raw, arrays=arrays):
            parts.append(part)
            size += len(part)
            if size > MAX_JSON_BYTES:
                raise AnswerTooLarge(_TOO_LARGE)
    return [*parts, b"]}"] if is_batch else parts
