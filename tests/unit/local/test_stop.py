"""A service that hangs does not cost the others their orderly stop."""

import subprocess
from unittest.mock import Mock

import pytest

from neon_services.ground.errors import NeonError
from neon_services.local.__main__ import LocalCluster


def test_the_others_stop_in_order_after_one_is_killed():
    safekeeper = Mock()
    cluster = Mock(started=[safekeeper])
    cluster._wal_refusal.return_value = None
    agent = cluster.control.agent
    agent.name, agent.stop.side_effect = "compute_agent", subprocess.TimeoutExpired("compute_agent", 60)
    with pytest.raises(NeonError, match="compute_agent did not stop in 60 s and was killed"):
        LocalCluster.stop(cluster)
    assert agent.kill.called and safekeeper.stop.called and not safekeeper.kill.called
