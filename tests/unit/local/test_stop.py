"""A service that hangs does not cost the others their orderly stop."""

import subprocess
from unittest.mock import Mock

import pytest

from neon_services.ground.errors import NeonError
from neon_services.local.__main__ import LocalCluster, serve


def test_the_others_stop_in_order_after_one_is_killed():
    safekeeper = Mock()
    cluster = Mock(started=[safekeeper])
    cluster._why_no_checkpoint.return_value = None
    agent = cluster.control.agent
    agent.name, agent.stop.side_effect = "compute_agent", subprocess.TimeoutExpired("compute_agent", 60)
    with pytest.raises(NeonError, match="compute_agent did not stop in 60 s and was killed"):
        LocalCluster.stop(cluster)
    assert agent.kill.called and safekeeper.stop.called and not safekeeper.kill.called


def test_a_failed_stop_does_not_hide_the_failure_that_began_it():
    cluster = Mock(**{"start.side_effect": NeonError("the cause"), "stop.side_effect": NeonError("the consequence")})
    with pytest.raises(NeonError, match="the cause\nthe consequence"):
        serve(cluster, 0)
