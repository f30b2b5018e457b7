from neon_services.compute.jobs.follow.subscriber.fence import Fence, Writers


def fenced(version, *pids):
    return Writers("shop", {"": True}, [(pid, False, False, "") for pid in pids], [], [version])


def test_sessions_from_between_two_attempts_are_waited_for():
    fence = Fence()
    assert "processes 7" in fence.obstacle(fenced("first", 7))
    assert fence.obstacle(fenced("first", 8)) == ""
    assert "processes 8, 9" in fence.obstacle(fenced("second", 8, 9))
