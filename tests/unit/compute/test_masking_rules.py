"""Which masking rule a column gets."""

import pytest

from neon_services.compute.jobs.copying.clients import CopyRefused
from neon_services.compute.jobs.copying.rules import Column, assign_rules
from neon_services.protocols.branch_copy import Rule


def path(name):
    return ("d", "s", *name.split("."))


def keep(name):
    return Rule(*path(name), keep=True)


def mask(name):
    return Rule(*path(name), masking_function="NULL")


COLUMNS = [
    Column(path("a.x"), {}, is_stored=False),
    Column(path("b.x"), {}, is_stored=False),
    Column(path("child.x"), {path("a.x"): 1, path("b.x"): 1}),
    Column(path("child.derived"), {}, is_generated=True),
]


@pytest.mark.parametrize(
    ("weaker", "stronger"),
    [
        (keep("*.*"), mask("child.x")),
        (keep("child.*"), mask("a.x")),
        (keep("a.x"), mask("b.x")),
        (mask("a.x"), keep("child.x")),
    ],
)
def test_precedence(weaker, stronger):
    assert assign_rules([weaker], COLUMNS) == {path("child.x"): weaker}
    for rules in ([weaker, stronger], [stronger, weaker]):
        assert assign_rules(rules, COLUMNS) == {path("child.x"): stronger}


@pytest.mark.parametrize(
    ("rules", "reason"),
    [
        ([keep("other.*")], "have no masking rule: d.s.a.x: give"),
        ([keep("*.*"), mask("child.X")], "name no column of a table: d.s.child.X"),
        ([keep("*.*"), mask("child.derived")], "are generated: d.s.child.derived"),
    ],
)
def test_refusals(rules, reason):
    with pytest.raises(CopyRefused, match=reason):
        assign_rules(rules, COLUMNS)
