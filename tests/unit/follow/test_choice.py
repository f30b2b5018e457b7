"""Which host a physical follower streams from."""

from dataclasses import replace

import pytest

from neon_services.compute.jobs.follow.choice import Choice, Keep, Leave, Situation, Stop, Stream, SwitchTimeline, Wait, choose
from neon_services.compute.jobs.follow.hosts import HostStatus
from neon_services.protocols.follow import Login, Order

FIRST, SECOND = [(1, 0)], [(1, 0), (2, 500)]
IDLE = Situation(Order("stream", Login("a"), "neon", system_id="7", history=FIRST), 150010, 500, None, False, False)
SWITCHED = replace(IDLE, order=Order("stream", Login("a"), "neon", system_id="7", history=SECOND))
STALLED = replace(IDLE, is_stalled=True)

PRIMARY = HostStatus("a", system_id="7", version=150010, history=FIRST, lsn=500)
DOWN, FOREIGN = HostStatus("a", "refused", "down"), replace(PRIMARY, system_id="8", history=SECOND)
STANDBY = replace(PRIMARY, host="b", is_standby=True, has_primary=True)
ISOLATED, LAGGING = replace(STANDBY, has_primary=False), replace(STANDBY, lsn=499)
PROMOTED, LOCKED = replace(PRIMARY, host="b", history=SECOND), HostStatus("b", "wrong password")
AHEAD = replace(STANDBY, host="c", lsn=900)
ON_PRIMARY, ON_STANDBY = replace(IDLE, streams_from=PRIMARY), replace(IDLE, streams_from=STANDBY)

BEHIND = Wait("no host has reached our WAL's end yet")
SHUT_DOWN = Wait("the source has shut down cleanly, and all its WAL is here")
WRONG_ADDRESS = Stop("a is another database cluster, with the system identifier 8: correct the address", is_final=False)

CASES = {
    "the primary before any standby": (IDLE, [AHEAD, PRIMARY], "", Stream(PRIMARY)),
    "the standby with the most WAL": (IDLE, [DOWN, STANDBY, AHEAD], "", Stream(AHEAD)),
    "another cluster's timeline does not count": (IDLE, [FOREIGN, STANDBY], "", Stream(STANDBY)),
    "a lost host is replaced": (ON_PRIMARY, [PRIMARY, STANDBY], "a", Stream(STANDBY)),
    "a primary is kept": (ON_PRIMARY, [PRIMARY, AHEAD], "", Keep(PRIMARY)),
    "a stream survives a failed probe": (ON_STANDBY, [PRIMARY, LOCKED], "", Keep(LOCKED)),
    "more WAL is no reason to leave": (ON_STANDBY, [STANDBY, AHEAD], "", Keep(STANDBY)),
    "an isolated standby is better than none": (ON_STANDBY, [DOWN, ISOLATED], "", Keep(ISOLATED)),
    "a standby is left for the primary": (ON_STANDBY, [PRIMARY, STANDBY], "", Leave(STANDBY)),
    "an isolated standby is left for a connected one": (ON_STANDBY, [ISOLATED, AHEAD], "", Leave(ISOLATED)),
    "a promotion is recorded first": (ON_PRIMARY, [PRIMARY, PROMOTED], "", SwitchTimeline(PROMOTED)),
    "a recorded promotion": (replace(SWITCHED, streams_from=PRIMARY), [PRIMARY, PROMOTED], "", Stream(PROMOTED)),
    "a former primary": (SWITCHED, [PRIMARY], "", BEHIND),
    "a standby may yet catch up": (IDLE, [PRIMARY, LAGGING], "a", BEHIND),
    "no host answers": (IDLE, [DOWN], "", Wait("refused")),
    "a stall keeps its message": (STALLED, [DOWN], "", Wait("")),
    "a clean shutdown": (replace(STALLED, source_has_shut_down=True), [DOWN], "", SHUT_DOWN),
    "an operator can correct an address": (ON_PRIMARY, [FOREIGN], "", WRONG_ADDRESS),
    "a host that is down may return": (IDLE, [DOWN, PROMOTED], "b", Stop("diverged", is_final=False)),
    "all hosts are lost": (IDLE, [PRIMARY, PROMOTED], "a b", Stop("diverged", is_final=True)),
}


@pytest.mark.parametrize(("own", "statuses", "lost", "expected"), CASES.values(), ids=CASES)
def test_choice(own: Situation, statuses: list[HostStatus], lost: str, expected: Choice) -> None:
    assert choose(own, statuses, dict.fromkeys(lost.split(), "diverged")) == expected
