"""The answer of ``/sql`` has the values of the rows, however the rows have arrived."""

import asyncio
import json
import math
from functools import partial
from unittest.mock import MagicMock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from neon_services.protocols.pgwire import message
from neon_services.proxy.https import sql_answers, sql_session
from neon_services.proxy.https.sql_session import AnswerTooLarge, SqlSession
from tests.unit.proxy.https.support import answer, data_row

BOOL, INT8, INT4, TEXT, JSON, FLOAT8, INT4_ARRAY = 16, 20, 23, 25, 114, 701, 1007
NUMBERS = st.integers().map(lambda number: b"%d" % number)
VALUES = {
    BOOL: st.sampled_from([b"t", b"f"]),
    INT8: NUMBERS,
    INT4: NUMBERS,
    TEXT: st.text(max_size=40).map(str.encode) | st.text('abc"\\\n\x1f\x7fé€', max_size=40).map(str.encode),
    JSON: st.sampled_from([b'{"a":[1,"\\n"]}', b"null"]),
    FLOAT8: st.sampled_from([b"1", b"-0", b"NaN", b"-Infinity"]) | st.floats(-1e300, 1e300).map(lambda number: b"%a" % number),
    INT4_ARRAY: st.just(b"{1,NULL}"),
}
TYPED = {
    BOOL: lambda text: text == "t",
    INT8: str,
    INT4: int,
    TEXT: str,
    JSON: json.loads,
    FLOAT8: lambda text: float(text) if math.isfinite(float(text)) else text,
    INT4_ARRAY: lambda text: [1, None],
}


@given(st.data(), st.lists(st.tuples(st.text('a"é', max_size=2), st.sampled_from(list(VALUES))), max_size=4))
@pytest.mark.parametrize("raw", [False, True])
@pytest.mark.parametrize("arrays", [False, True])
def test_rows_keep_their_values(raw, arrays, data, columns):
    rows = data.draw(st.lists(st.tuples(*(st.none() | VALUES[oid] for _, oid in columns)), max_size=4))
    batches = [b"".join(data_row(*row) for row in rows[at : at + 2]) for at in range(0, len(rows), 2)]
    expected = []
    for row in rows:
        texts = [None if value is None else value.decode() for value in row]
        values = [text if raw or text is None else TYPED[oid](text) for text, (_, oid) in zip(texts, columns, strict=True)]
        expected.append(values if arrays else dict(zip((name for name, _ in columns), values, strict=True)))
    got = answer(columns, *batches, raw=raw, arrays=arrays)
    whole = {"fields": json.loads(got)["fields"], "rows": expected, "command": "SELECT", "rowCount": 7, "rowAsArray": arrays}
    by_key = partial(sorted, key=lambda pair: pair[0])  # unlike a dict, it shows a key that stands twice
    assert json.loads(got, object_pairs_hook=by_key) == json.loads(json.dumps(whole), object_pairs_hook=by_key)


@pytest.mark.parametrize("beside", [TEXT, INT4_ARRAY])
def test_numbers_keep_their_digits_and_floats_stay_floats(beside):
    document = b'{"a": [12345678901234567.89, 1e400]}'
    got = answer([("a", JSON), ("b", FLOAT8), ("c", FLOAT8), ("d", beside)], data_row(document, b"7", b"-0", None))
    assert document in got
    assert repr(json.loads(got)["rows"][0][1:]) == "[7.0, -0.0, None]"


@pytest.mark.parametrize("text", ["", "-", "01", "1.", ".5", "1.e+5", "1e", "1e+", "1e+x", "1.5.5", "1],[2"])
def test_a_float_that_is_no_number_of_json_stays_text(text):
    assert json.loads(answer([("a", FLOAT8)], data_row(text.encode())))["rows"] == [[text]]


def test_each_byte_is_escaped_at_each_place_of_a_word():
    values = [b"a" * at + bytes([byte]) + b"a" * 16 for byte in range(128) for at in range(9)]
    rows = json.loads(answer([("a", TEXT)], b"".join(map(data_row, values))))["rows"]
    assert rows == [[value.decode()] for value in values]


@given(st.binary(max_size=40), st.sampled_from([TEXT, JSON]))
def test_text_in_another_encoding_is_refused(more, oid):
    with pytest.raises(UnicodeDecodeError):
        answer([("a", oid)], data_row(b'"\xe9"' + more))


@pytest.mark.parametrize(
    "row", [data_row(), data_row(b"1", b"2"), data_row(b"1")[:-1], *(data_row(text) for text in (b"", b"-", b"01", b"1],[2"))]
)
def test_a_row_that_does_not_match_its_description_is_refused(row):
    with pytest.raises(ValueError, match="does not match"):
        answer([("a", INT4)], row)


def test_escapes_count_against_the_limit(monkeypatch):
    monkeypatch.setattr(sql_answers, "MAX_JSON_BYTES", 1000)
    assert answer([("a", TEXT)], data_row(b"a" * 200))
    with pytest.raises(AnswerTooLarge):
        answer([("a", TEXT)], data_row(b"\1" * 200))


async def receive(stream, step):
    session = SqlSession(MagicMock())
    session.connection_made(MagicMock())
    running = asyncio.create_task(session.execute([("select", [])]))
    await asyncio.sleep(0)
    for at in range(0, len(stream), step):
        session.feed(memoryview(stream[at : at + step]))
    return await running


@pytest.mark.parametrize("step", [1, 7, 1000, 1 << 20])
async def test_rows_stay_with_their_statement_in_reads_of_any_size(step):
    first = b"".join(data_row(b"D" * length) for length in (*range(100), 70_000, *range(100)))
    second, complete = data_row(None) * 300, message(b"C", b"SELECT\0")
    results = await receive(first + complete + second + complete + message(b"Z", b"I"), step)
    assert [b"".join(result.batches) for result in results] == [first, second]
    assert data_row(b"D" * 70_000) in results[0].batches


async def test_rows_that_come_in_batches_count_against_the_limit(monkeypatch):
    monkeypatch.setattr(sql_session, "MAX_ANSWER_BYTES", 10_000)
    with pytest.raises(AnswerTooLarge):
        await receive(data_row(b"a") * 1000 + message(b"Z", b"I"), 1200)
