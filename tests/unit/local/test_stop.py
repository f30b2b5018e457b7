"""A service that hangs does not cost the others their orderly stop."""

import subprocess
from pathlib import Path
from unittest.mock import Mock

import pytest

from neon_services.ground.errors import NeonError
from neon_services.local.supervisor import Supervisor


def test_the_others_stop_in_order_after_one_is_killed():
    agent, safekeeper = Mock(), Mock()
    supervisor = Supervisor(Path(), [agent], {safekeeper: ""})
    supervisor.started, supervisor.wal_refusal = [agent, safekeeper], lambda: None
    agent.name, agent.stop.side_effect = "compute_agent", subprocess.TimeoutExpired("compute_agent", 60)
    with pytest.raises(NeonError, match="compute_agent did not stop in 60 s and was killed"):
        supervisor.stop()
    assert agent.kill.called and safekeeper.stop.called and not safekeeper.kill.called


def test_a_failed_stop_does_not_hide_the_failure_that_began_it():
    supervisor = Supervisor(Path(), [], {})
    supervisor.stop = Mock(side_effect=NeonError("the consequence"))
    with pytest.raises(NeonError, match="the cause\nthe consequence"), supervisor.stopping():
        raise NeonError("the cause")
