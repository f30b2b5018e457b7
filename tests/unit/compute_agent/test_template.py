"""The process that forks computes."""

import signal

import pytest

from neon_services.compute_agent.template import Start, Template
from neon_services.compute_host import hangs
from neon_services.ground.errors import NeonError


async def test_a_frozen_template_is_replaced(tmp_path, monkeypatch):
    template, start = Template(), Start(str(tmp_path / "missing/ep-one"), "/bin/true", [], {})
    try:
        template.prepare()
        frozen = template._process
        frozen.send_signal(signal.SIGSTOP)
        with monkeypatch.context() as faster, pytest.raises(NeonError, match="has hung"):
            faster.setattr(hangs, "PERIOD_S", 0.01)
            await template.start(start)
        assert frozen.returncode == -signal.SIGKILL
        with pytest.raises(NeonError, match="cannot open the compute's log"):  # an answer, which starts nothing
            await template.start(start)
    finally:
        template.close()
