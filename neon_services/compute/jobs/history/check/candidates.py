"""Proposes indexes from the conditions and sort keys of a verbose plan. Pure."""

import itertools
import re
from dataclasses import dataclass, field

from neon_services.compute.jobs.history.check.planner import Node, nodes_of
from neon_services.compute.queries.literals import Token, joined, tokens

CANDIDATES_MAX, _KEYS_MAX = 3, 3
_CONDITIONS = ("Filter", "Index Cond", "Recheck Cond", "Hash Cond", "Merge Cond", "Join Filter")
_RANGES = frozenset({"<", ">", "<=", ">="})
_EXTREME = re.compile(r'(?:min|max)\((\w+|"[^"]+")\)')
_Parts = list[Token]


@dataclass(slots=True)
class _Uses:
    """The expressions by which a plan looks for the rows of one table."""

    equal: list[str] = field(default_factory=list)
    ranged: list[str] = field(default_factory=list)
    joined: list[str] = field(default_factory=list)
    sorted: list[str] = field(default_factory=list)


def _split(parts: _Parts, marks: set[str]) -> list[tuple[str, _Parts]]:
    """Divide at the marks outside parentheses. Each piece comes with the mark before it."""
    pieces, depth = [("", list[Token]())], 0
    for part in parts:
        depth += (part.key in ("(", "[")) - (part.key in (")", "]"))
        if depth or part.key not in marks:
            pieces[-1][1].append(part)
        elif pieces[-1][1] or len(pieces) == 1:
            pieces.append((part.key, []))
        else:  # the second character of an operator
            pieces[-1] = pieces[-1][0] + part.key, []
    return pieces


def _bare(parts: _Parts) -> _Parts:
    """Remove the parentheses around an expression."""
    depths = list(itertools.accumulate((part.key == "(") - (part.key == ")") for part in parts))
    return _bare(parts[1:-1]) if len(parts) > 2 and all(depths[:-1]) else parts


def _name(part: Token) -> str:
    return part.text[1:-1].replace('""', '"') if part.kind == "name" else part.text


def _key(parts: _Parts, aliases: set[str]) -> tuple[set[str], str]:
    """Return the tables of an expression, and its text as the key of an index."""
    keys = [part.key for part in parts]
    places = {at for at, part in enumerate(parts) if _name(part) in aliases and keys[at + 1 : at + 2] == ["."]}
    own = [part for at, part in enumerate(parts) if at not in places and at - 1 not in places]
    for at in reversed(range(len(own) - 4)):  # the cast of a varchar to text, which needs no expression
        if [part.key for part in own[at : at + 5]] == ["(", own[at + 1].key, ")", "::", "text"]:
            own[at : at + 5] = [own[at + 1]]
    own = _bare(own)
    is_usable = not any(part.kind == "parameter" or part.text in ("SubPlan", "InitPlan") for part in own)
    text = joined(own) if len(own) == 1 else f"({joined(own)})"
    return {_name(parts[at]) for at in places}, text * is_usable


def _note_condition(parts: _Parts, uses: dict[str, _Uses]) -> None:
    parts = _bare(parts)
    if len(pieces := _split(parts, {"and", "or"})) > 1:
        for _, piece in pieces:
            _note_condition(piece, uses)
        return
    pieces = _split(parts, {"is", *"=<>~!*@&"})
    if len(pieces) != 2:
        return
    operator, sides = pieces[1][0], [_key(piece, set(uses)) for _, piece in pieces]
    is_equality = operator == "=" or (operator, joined(pieces[1][1])) == ("is", "NULL")
    for (tables, key), (others, _) in (sides, sides[::-1]):
        if len(tables) == 1 and key and not tables & others:
            own = uses[min(tables)]
            (own.joined if others else own.equal).extend([key] * is_equality)
            own.ranged.extend([key] * (operator in _RANGES) + [f"{key} text_pattern_ops"] * (operator == "~~"))


def _note_order(texts: list[str], uses: dict[str, _Uses]) -> None:
    """Note the leading keys of a sort, as far as they are of one table."""
    first = set[str]()
    for text in texts:
        (_, expression), *options = _split(list(tokens(text)), {"desc", "nulls", "using"})
        tables, key = _key(expression, set(uses))
        if len(tables) != 1 or not key or tables != (first := first or tables):
            return
        order = " ".join(f"{mark.upper()} {joined(rest)}".strip() for mark, rest in options)
        uses[min(tables)].sorted.append(f"{key} {order}".strip())


def _keys_of(uses: _Uses) -> list[list[str]]:
    equal, ranged, joins = (list(dict.fromkeys(keys)) for keys in (uses.equal, uses.ranged, uses.joined))
    ordered = [key for key in uses.sorted if key.removesuffix(" DESC") not in equal]
    if len(ordered) == 1:  # a B-tree is read in both directions
        ordered = [ordered[0].removesuffix(" DESC")]
    choices = [equal + ranged[:1], equal + ordered, *([key, *equal] for key in joins), *([key] for key in equal + ranged)]
    return [list(dict.fromkeys(keys))[:_KEYS_MAX] for keys in choices if keys]


def candidates(plan: Node) -> list[tuple[str, str, str]]:
    """Return the schema, the table and the keys of indexes that may help. The best of each table precedes the second best."""
    scans = [node for node in nodes_of(plan) if "Relation Name" in node and node["Node Type"] != "ModifyTable"]
    uses = {node["Alias"]: _Uses() for node in scans}
    for node in nodes_of(plan):
        for text in filter(None, map(node.get, _CONDITIONS)):
            _note_condition(list(tokens(text)), uses)
        _note_order(node.get("Sort Key", []), uses)
        is_plain = node.get("Strategy") == "Plain" and len(uses) == 1  # so its output names no table
        if is_plain and (extreme := _EXTREME.fullmatch("".join(node.get("Output", ())[:1]))):
            uses[min(uses)].sorted.append(extreme[1])
    proposals = []
    for node in sorted(scans, key=lambda node: -node["Total Cost"]):
        if not node["Schema"].startswith("pg_") and (
            node["Node Type"] == "Seq Scan" or "Filter" in node or uses[node["Alias"]].sorted
        ):
            keys = dict.fromkeys(", ".join(keys) for keys in _keys_of(uses[node["Alias"]]))
            proposals.append([(node["Schema"], node["Relation Name"], one) for one in keys])
    return list(dict.fromkeys(filter(None, itertools.chain.from_iterable(itertools.zip_longest(*proposals)))))
