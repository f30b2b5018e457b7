"""What an agent makes of requests for an endpoint whose primary and standby change places."""

from neon_services.compute_agent.wanted import Wanted


def wanted(moves, timeline="t", **more):
    spec = {"tenant_id": "x", "timeline_id": timeline, "mode": "Primary", "moves": moves} | more
    return Wanted({"spec": spec}, 15, 1, 0)


def standby(moves):
    return wanted(moves, mode="Replica", standby=True)


def test_only_a_standby_of_the_same_timeline_is_promoted():
    assert wanted(1).promotes(standby(0))
    assert not wanted(1, "restored").promotes(standby(0))
    assert not wanted(1).promotes(wanted(0, mode="Replica"))


def test_a_late_request_does_not_undo_a_failover():
    assert standby(0).reverts_failover(wanted(1)) and wanted(0).reverts_failover(standby(1))
    assert not standby(2).reverts_failover(wanted(1)) and not wanted(0).reverts_failover(wanted(1))
