"""What every document gets from ``convert``: null counts as absent, and an error is one line with the field's path."""

import pytest
from msgspec import Struct

from neon_services.ground.errors import ConfigError
from neon_services.ground.validation import U64, LsnText, Seconds, convert


class Entry(Struct):
    term: U64
    lsn: LsnText = LsnText(0)
    wait: Seconds = Seconds(5)


def test_values_are_parsed_and_null_is_absent():
    found = convert([{"term": (1 << 64) - 1, "lsn": "1/2", "wait": None, "unknown": 1}], list[Entry])
    assert found == [Entry((1 << 64) - 1, (1 << 32) + 2, 5.0)]


def nested(depth):
    value = []
    for _ in range(depth):
        value = [value]
    return value


@pytest.mark.parametrize(
    ("entry", "message"),
    [
        ({"term": None}, r"\[0\]: object missing required field `term`"),
        ({"term": True}, r"\[0\].term: expected a number from 0 to 18446744073709551615, got True"),
        ({"term": 1 << 64}, r"\[0\].term: expected a number"),
        ({"term": 1, "lsn": "a\nb"}, r"\[0\].lsn: not an LSN"),
        ({"term": 1, "wait": 5}, r"\[0\].wait: not a duration: '5'"),
        ({"term": 1, "unknown": nested(5000)}, "nested too deeply"),
    ],
)
def test_an_error_names_document_and_field(entry, message):
    with pytest.raises(ConfigError, match=f"^a.json: {message}") as failure:
        convert([entry], list[Entry], "a.json")
    assert "\n" not in str(failure.value)
