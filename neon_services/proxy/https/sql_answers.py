"""Results as the JSON of ``/sql``. Pure.

Rows are converted a batch at a time: as Python objects, all of them would take many times their size.
"""

import json
from collections.abc import Iterator

from neon_services.proxy.https import data_rows
from neon_services.proxy.https.sql_session import MAX_ANSWER_BYTES, AnswerTooLarge, Column, Result
from neon_services.proxy.https.sql_values import kind_of

#: Escapes and the names of columns make JSON larger than the rows.
MAX_JSON_BYTES = 4 * MAX_ANSWER_BYTES
_TOO_LARGE = f"response is too large (max is {MAX_JSON_BYTES} bytes of JSON)"
Part = bytes | bytearray
_dump = json.JSONEncoder(ensure_ascii=False).encode


def _rows(result: Result, *, raw: bool, arrays: bool) -> Iterator[Part]:
    """Yield the JSON of each batch. In an object, a column hides earlier ones of its name."""
    kinds = [data_rows.AS_STRING if raw else kind_of(column.type_oid) for column in result.columns]
    if arrays:
        keys = dict.fromkeys(range(len(kinds)), "")
    else:
        last_of_name = {column.name: number for number, column in enumerate(result.columns)}
        keys = {number: f"{_dump(name)}:" for name, number in last_of_name.items()}
    shape = data_rows.shape_of(kinds, keys)
    for batch in result.batches:
        rows = data_rows.to_json(batch, shape, as_objects=not arrays, most=MAX_JSON_BYTES)
        if rows is None:
            raise AnswerTooLarge(_TOO_LARGE)
        yield rows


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
