"""Results as the JSON of ``/sql``. Pure.

Rows are converted a few at a time: as Python objects, all of them would take many times their size.
"""

import json
from collections.abc import Iterator
from typing import Any

from neon_services.protocols.pgwire import parse_data_row
from neon_services.proxy.https.large_bodies import SMALL_BYTES
from neon_services.proxy.https.sql_session import MAX_ANSWER_BYTES, AnswerTooLarge, Result
from neon_services.proxy.https.sql_values import is_nested, to_json

#: Escapes and the names of columns make JSON larger than the rows.
MAX_JSON_BYTES = 4 * MAX_ANSWER_BYTES
_BATCH_BYTES = 64 * 1024
_dump = json.JSONEncoder(ensure_ascii=False).encode


def describe(result: Result, *, raw: bool, arrays: bool) -> dict[str, Any]:
    """Return a statement's answer as JSON. Raises ValueError."""
    columns = result.columns
    rows: list[Any] = [parse_data_row(row) for row in result.rows]
    if not raw:
        oids = [column.type_oid for column in columns]
        rows = [[to_json(text, oid) for text, oid in zip(row, oids, strict=True)] for row in rows]
    if not arrays:
        names = [column.name for column in columns]
        rows = [dict(zip(names, row, strict=True)) for row in rows]
    command, *counts = result.tag.split(" ")
    return {
        "fields": [
            {
                "name": column.name,
                "dataTypeID": column.type_oid,
                "tableID": column.table_oid,
                "columnID": column.number,
                "dataTypeSize": column.size,
                "dataTypeModifier": column.modifier,
                "format": "text",
            }
            for column in columns
        ],
        "rows": rows,
        "command": command,
        "rowCount": int(counts[-1]) if counts and counts[-1].isdecimal() else None,
        "rowAsArray": arrays,
    }


def _batches(result: Result) -> Iterator[Result]:
    rows, size = list[bytes](), 0
    for row in result.rows:
        rows.append(row)
        size += len(row)
        if size > _BATCH_BYTES:
            yield Result(result.columns, rows)
            rows, size = [], 0
    if rows:
        yield Result(result.columns, rows)


def _parts(result: Result, *, raw: bool, arrays: bool) -> Iterator[str]:
    if sum(map(len, result.rows)) <= _BATCH_BYTES:
        yield _dump(describe(result, raw=raw, arrays=arrays))
        return
    if not raw and max(map(len, result.rows)) > SMALL_BYTES and any(is_nested(column.type_oid) for column in result.columns):
        raise ValueError(f"a row with JSON or arrays has more than {SMALL_BYTES} bytes")
    head = describe(Result(result.columns, [], result.tag), raw=raw, arrays=arrays)
    del head["rows"]
    yield _dump(head)[:-1] + ', "rows": ['
    for number, batch in enumerate(_batches(result)):
        yield ("," if number else "") + _dump(describe(batch, raw=raw, arrays=arrays)["rows"])[1:-1]
    yield "]}"


def encode_answer(results: list[Result], array_modes: list[bool], *, raw: bool, is_batch: bool) -> list[bytes]:
    """Encode the body of the answer, in parts. Raises ValueError or AnswerTooLarge."""
    parts, size = [b'{"results": ['] if is_batch else [], 0
    for number, (result, arrays) in enumerate(zip(results, array_modes, strict=True)):
        parts += [b", "] if number else []
        for text in _parts(result, raw=raw, arrays=arrays):
            parts.append(text.encode())
            size += len(parts[-1])
            if size > MAX_JSON_BYTES:
                raise AnswerTooLarge(f"response is too large (max is {MAX_JSON_BYTES} bytes of JSON)")
    return [*parts, b"]}"] if is_batch else parts
