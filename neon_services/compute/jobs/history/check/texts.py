"""Turns the text of a recorded statement back into SQL that Postgres can prepare. Pure."""

import itertools
import re
from collections.abc import Iterator

from neon_services.compute.queries.literals import Token, joined, tokens

_QUERIES = frozenset({"select", "insert", "update", "delete", "merge", "with", "values", "table", "("})
#: An application's statements of these kinds name no table, or are no part of its regular work.
_IGNORED = frozenset(
    """abort alter analyze begin checkpoint close cluster comment commit create deallocate discard drop end explain fetch grant
    listen load move notify reassign reindex release repack reset revoke rollback savepoint security set show start unlisten
    vacuum""".split()  # noqa: SIM905
)
_TYPES = frozenset(
    """bigint bool boolean bytea cidr date inet int int4 int8 integer interval json jsonb jsonpath numeric regclass text time
    timestamp timestamptz tsquery uuid varchar""".split()  # noqa: SIM905
)
_FOREIGN_KEY_CHECK = re.compile(r'SELECT \$\d+ FROM (ONLY )?".*" x WHERE .* OPERATOR\(.* FOR KEY SHARE OF x')
_FIELDS = frozenset({"year", "month", "day", "hour", "minute", "second", "to"})


def is_checked(text: str) -> bool:
    """Return whether a migration can break a statement of this kind. A statement without a text counts."""
    keys = [part.key for part in itertools.islice(tokens(text), 2)]
    return not keys or (keys[0] not in _IGNORED and keys != ["prepare", "transaction"])


def is_foreign_key_check(text: str) -> bool:
    """Return whether Postgres has made this query for a foreign key. It passes for a client's if the key is deferred."""
    return _FOREIGN_KEY_CHECK.fullmatch(text) is not None


def _query_in(parts: list[Token]) -> list[Token]:
    """Return the query of a cursor or of a prepared statement."""
    keys = [part.key for part in parts]
    if (mark := {"declare": "for", "prepare": "as"}.get(keys[0])) in keys:
        return parts[keys.index(mark) + 1 :]
    return parts


def _with_casts(parts: list[Token]) -> list[Token]:
    """Rewrite the places at which the grammar allows a literal, but no parameter."""
    keys, result, place = [part.key for part in parts], list[Token](), 0
    while place < len(parts):
        part, rest = parts[place], place + 1
        if part.kind == "parameter" and place:
            is_zoned = keys[max(0, place - 4) : place] in (
                [kind, word, "time", "zone"] for kind in ("timestamp", "time") for word in ("with", "without")
            )
            if is_zoned or keys[place - 1] in _TYPES:
                start = place - (4 if is_zoned else 1)
                while keys[start] == "interval" and rest < len(parts) and keys[rest] in _FIELDS:
                    rest += 1
                del result[start - place :]
                part = Token("cast", f"CAST({part.text} AS {joined(parts[start:place] + parts[place + 1 : rest])})", True)
            elif keys[max(0, place - 2) : place] == ["extract", "("]:
                part = Token("word", "epoch", False)  # which every type has
            elif keys[place - 1] == "-" and keys[place - 2] in ("=", "<", ">", ",", "("):
                result.pop()  # the sign belongs to the value
        result.append(part)
        place = rest
    return result


def _calls(parts: list[Token]) -> Iterator[tuple[int, int]]:
    """Yield the range of each call of a function."""
    starts = list[int]()
    for place, part in enumerate(parts):
        if part.key == "(":
            starts.append(place - 1)
        elif part.key == ")" and starts and (start := starts.pop()) >= 0 and parts[start].kind == "word":
            yield start, place + 1


def _with_shared_groups(parts: list[Token]) -> list[Token]:
    """Give a call in GROUP BY the same parameters wherever it is repeated, as date_trunc('day', t) had the same literal."""
    keys = ["$" if part.kind == "parameter" else part.key for part in parts]
    if "group" not in keys:
        return parts
    calls, first = list(_calls(parts)), keys.index("group")
    last = next((at for at in range(first, len(keys)) if keys[at] in ("having", "order", "limit")), len(keys))
    grouped = {tuple(keys[start:end]): parts[start:end] for start, end in calls if first < start < last}
    for start, end in calls:
        if same := grouped.get(tuple(keys[start:end])):
            parts[start + 1 : end] = same[1:]
    return parts


def preparable(text: str) -> str | None:
    """Return the query in a statement, with its parameters numbered without a hole. None if it has none, or is cut off."""
    parts = list(tokens(text))
    if not parts or parts[-1].text.endswith("…") or not (parts := _query_in(parts)) or parts[0].key not in _QUERIES:
        return None
    parts = _with_shared_groups(list(tokens(joined(_with_casts(parts)))))
    numbers = sorted({int(part.text[1:]) for part in parts if part.kind == "parameter"})
    names = {number: f"${place}" for place, number in enumerate(numbers, 1)}
    return joined([part._replace(text=names[int(part.text[1:])]) if part.kind == "parameter" else part for part in parts])


def bare_results(query: str) -> list[int]:
    """Return the numbers of the parameters that follow THEN, ELSE or SELECT, which Postgres takes for text."""
    pairs = itertools.pairwise(tokens(query))
    return [
        int(part.text[1:]) for before, part in pairs if part.kind == "parameter" and before.key in ("then", "else", "select")
    ]


def names_in(text: str) -> set[str]:
    """Return all words and quoted names of a statement, as Postgres would read them."""
    named = (part for part in tokens(text) if part.kind in ("word", "name"))
    return {part.key if part.kind == "word" else part.text[1:-1].replace('""', '"') for part in named}
