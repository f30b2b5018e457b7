"""Literals leave the texts of the query history, and what remains can be prepared again."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from neon_services.compute.jobs.history.check.texts import is_checked, preparable
from neon_services.compute.queries.literals import without_literals

_MARK = "7q7"
_PLAIN = st.text(st.sampled_from("ab'\\$-/* \n\"é"), max_size=6)
_VALUES = st.builds(lambda before, after: before + _MARK + after, _PLAIN, _PLAIN)
_QUOTED = st.one_of(
    _VALUES.map(lambda value: "'" + value.replace("'", "''") + "'"),
    # in an escape string, and in any string without standard_conforming_strings
    *(_VALUES.map(lambda v, e=e: e + "'" + v.replace("\\", "\\\\").replace("'", "\\'") + "'") for e in ("E", "")),
    _VALUES.map(lambda value: f"$tag${value}$tag$"),
    _VALUES.map(lambda value: "/* /* */ " + value.replace("*", "") + " */"),
    _VALUES.map(lambda value: "-- " + value.replace("\n", "") + "\n"),
)
_SYNTAX = st.sampled_from(["select", "a$b$", '"it\'s"', "$1", ",", "(", ")", "order by", "::", "-", "/", "é"])


@given(st.lists(_QUOTED | _SYNTAX, max_size=8), st.integers(0, 200))
def test_no_literal_survives_in_any_prefix(parts, length):
    text = " ".join(parts)
    assert _MARK not in without_literals(text) + without_literals(text[:length])


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("select a1, $2, 3.5e-7, 0x1F, .5 -- why\n from t2", "select a1, $2, $3, $4, $5 from t2"),
        (
            "select a, b from t group by 1, 2 order by 2 desc limit 10",
            "select a, b from t group by 1, 2 order by 2 desc limit $1",
        ),
        ("select 1 order by a in (7, 8), array[7, 8], 7 + a", "select $1 order by a in ($2, $3), array[$4, $5], $6 + a"),
        ("select a::numeric(12,2), round(7), interval'1 day'", "select a::numeric(12,2), round($1), interval $2"),
        ("set local app.user to alice", "set local app.user to $1"),
        ("do $\ufffd$ a $\ufffd$ secret $\ufffd$ $\ufffd$", "do …"),
        ("create function f() set app.user = alice", "create function f() set app.user = $1"),
        ("update t set a = b", "update t set a = b"),
        ("select 'cut off", "select …"),
    ],
)
def test_what_is_no_value_stays(text, expected):
    assert without_literals(text) == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("select interval $1 day, date $2", "select CAST($1 AS interval day), CAST($2 AS date)"),
        ("select timestamp with time zone $1 at time zone $2", "select CAST($1 AS timestamp with time zone) at time zone $2"),
        ("select extract($1 from a) from t where b = -$2", "select extract(epoch from a) from t where b =$1"),
        ('DECLARE "c" NO SCROLL CURSOR WITH HOLD FOR SELECT $1', "SELECT $1"),
        (
            "select f($1, a), $2 from t group by f($3, a) order by f($4, a)",
            "select f($2, a), $1 from t group by f($2, a) order by f($2, a)",
        ),
        ("prepare p (int) as select $1", "select $1"),
        ("copy t to stdout", None),
        ("select a, …", None),
    ],
)
def test_texts_become_queries_again(text, expected):
    assert preparable(text) == expected and is_checked(text)


def test_statements_without_a_table_do_not_count():
    assert not any(map(is_checked, ["COMMIT", "set a = $1", "prepare transaction $1", "alter table t add a int"]))
