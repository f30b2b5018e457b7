"""What a run of Postgres's own suites reports, and which of it is a difference."""

import pytest

from tests.oracles.suites.outcomes import Outcome, differences, has_only_late_notices, read_results, read_schedule

POSTGRES_15 = """\
============== running regression test queries        ==============
test tablespace                   ... FAILED      109 ms
parallel group (3 tests):  char varchar boolean
     boolean                      ... ok           65 ms
     char                         ... FAILED (test process exited with exit code 2)       18 ms
test create_index                 ... ok         1049 ms
"""
POSTGRES_17 = """\
# (using postmaster on /tmp, port 5432)
not ok 1     - tablespace                                109 ms
# parallel group (3 tests):  char varchar boolean
ok 2         + boolean                                    65 ms
not ok 3     + char                                       18 ms
# (test process exited with exit code 2)
ok 4         - create_index                             1049 ms
1..4
# 2 of 4 tests failed.
"""


@pytest.mark.parametrize("report", [POSTGRES_15, POSTGRES_17])
def test_reports_are_read(report: str) -> None:
    assert read_results(report) == {"tablespace": False, "boolean": True, "char": False, "create_index": True}


def test_schedules_are_read() -> None:
    assert read_schedule("# comment\ntest: tablespace\n\ntest: boolean char\n") == {"tablespace", "boolean", "char"}


def test_only_what_stock_postgres_does_better_is_a_difference() -> None:
    good, bad, worse = Outcome(True, ""), Outcome(False, "a"), Outcome(False, "b")
    stock = {"both pass": good, "ours fails": good, "both fail": bad, "ours fails otherwise": bad, "stock fails": bad}
    compute = {"both pass": good, "ours fails": bad, "both fail": bad, "ours fails otherwise": worse, "stock fails": good}
    assert differences(stock, compute) == ["ours fails", "ours fails otherwise"]


@pytest.mark.parametrize(
    ("order", "is_accepted"),
    [
        ("aWxCbcRD", True),
        ("WxCabcRD", True),
        ("aWxbCcRD", True),  # after a notice of another session
        ("abWxCRcD", True),  # after its step has gone on, and waits again
        ("baWxCcRD", False),
        ("aWxCcRD", False),
        ("abcWxCRD", False),
        ("abWxCRDc", False),
        ("abWCxcRD", False),
        ("abxCWcRD", False),
    ],
)
def test_only_the_notices_of_a_waiting_step_may_come_late(order, is_accepted):
    spec = 'session s1\nstep c { commit }\nstep "r"\t{ select }\n\nsession "s2"\nstep w{ delete }\n'
    lines = {name: f"s2: NOTICE:  {name}\n" for name in "abc"} | {"x": "s1: NOTICE:  x\n"}
    lines |= {"W": "step w:\n  delete\n <waiting ...>\n", "D": "step w: <... completed>\n"}
    lines |= {"C": "step c: commit\n", "R": "step r: select\n"}
    assert has_only_late_notices(spec, "".join(map(lines.get, "abWxCcRD")), "".join(map(lines.get, order))) == is_accepted
