"""JSON and Postgres's text, both ways."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from psycopg.postgres import types

from neon_services.proxy.https.sql_values import parse_body, to_text
from tests.unit.proxy.https.support import answer, data_row

TEXT_ARRAY, INT4_ARRAY, INT8_ARRAY, JSONB_ARRAY, BOOL_ARRAY = 1009, 1007, 1016, 3807, 1000


def json_of(text, oid):
    return answer([("a", oid)], data_row(None if text is None else text.encode()))


def to_json(text, oid):
    return json.loads(json_of(text, oid))["rows"][0][0]


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (None, None),
        ('a "b"', 'a "b"'),
        (True, "true"),
        (42, "42"),
        (1.5, "1.5"),
        ({"k": "é"}, '{"k":"é"}'),
        ([True, None, "NULL", 42, 'b"-\\'], '{true,NULL,"NULL",42,"b\\"-\\\\"}'),
        ([[1, 2], [3, None]], "{{1,2},{3,NULL}}"),
        ([{"foo": 1}], '{"{\\"foo\\":1}"}'),
        ([], "{}"),
    ],
)
def test_parameters(value: Any, text: str | None) -> None:
    assert to_text(value) == text


@pytest.mark.parametrize(
    ("text", "oid", "value"),
    [
        ("t", 16, True),
        ("-42", 23, -42),
        ("42", 20, "42"),
        ("1.10", 1700, "1.10"),
        ("4.5", 701, 4.5),
        ("NaN", 700, "NaN"),
        ("-Infinity", 701, "-Infinity"),
        ('{"a": [1, null]}', 3802, {"a": [1, None]}),
        ("2026-01-01", 1082, "2026-01-01"),
        ("{1,NULL,3}", INT4_ARRAY, [1, None, 3]),
        ("{9007199254740993}", INT8_ARRAY, ["9007199254740993"]),
        ("[0:1][1:1]={{t},{f}}", BOOL_ARRAY, [[True], [False]]),
        ('{"{\\"a\\": 1}",NULL}', JSONB_ARRAY, [{"a": 1}, None]),
        ("{}", TEXT_ARRAY, []),
        ('{"",NULL,"NULL",NULLS,"a\\\\","\\"}\n"}', TEXT_ARRAY, ["", None, "NULL", "NULLS", "a\\", '"}\n']),
        ("{1,NaN,-1e-05}", 1022, [1.0, "NaN", -1e-5]),
        ("{a,b}", 987654, "{a,b}"),
        (None, 23, None),
    ],
)
def test_results(text: str | None, oid: int, value: Any) -> None:
    assert to_json(text, oid) == value


@pytest.mark.parametrize("number", ["12345678901234567.89", "1.10", "1e400", "1e-400", "9" * 30])
def test_numbers_keep_their_digits(number: str) -> None:
    for text in (number, f'{{"a":{number}}}'):
        assert to_text(parse_body(text)) == text
        assert f"[[{text}]]".encode() in json_of(text, 3802)
        assert f"[[[{text}]]]".encode() in json_of(to_text([text]), JSONB_ARRAY)
    assert to_text(parse_body(f"[{number}]")) == f"{{{number}}}"


@pytest.mark.long
@given(st.recursive(st.lists(st.none() | st.text(), min_size=1), lambda inner: st.lists(inner, min_size=1), max_leaves=20))
def test_arrays_of_any_text_come_back(value: Any) -> None:
    assert to_json(to_text(value), TEXT_ARRAY) == value


@given(st.text(alphabet='{}",\\aN ='), st.sampled_from([TEXT_ARRAY, INT4_ARRAY, BOOL_ARRAY]))
def test_any_text_becomes_one_array_or_is_refused(text: str, oid: int) -> None:
    try:
        got = json_of("{" + text, oid)
    except ValueError as error:
        assert "does not match" in str(error)
    else:
        ((value,),) = json.loads(got)["rows"]
        assert isinstance(value, list)


@pytest.mark.parametrize("text", ["", "a", "{", "{a", "{a,", "{a,}", '{"a', '{"a\\', '{"a"b}', "{{a}", "{a}}", "{a},{b}"])
def test_a_broken_array_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="does not match"):
        json_of(text, TEXT_ARRAY)


def test_the_built_in_arrays_are_those_that_psycopg_knows() -> None:
    for known in types:
        if known.array_oid and known.delimiter == ",":
            assert to_json("{1}", known.array_oid) == [to_json("1", known.oid)], known.name
            assert type(to_json("{1}", known.array_oid)[0]) is type(to_json("1", known.oid)), known.name
    assert to_json("{1}", types["box"].array_oid) == "{1}"
