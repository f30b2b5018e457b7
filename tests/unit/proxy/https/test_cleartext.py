"""Which limit counts a client that shows its password to the proxy."""

from unittest.mock import AsyncMock, Mock

import pytest

from neon_services.protocols import pgwire
from neon_services.proxy.computes import Computes, LimitSettings
from neon_services.proxy.control_plane import Compute
from neon_services.proxy.https import cleartext
from neon_services.proxy.limits import Rate
from neon_services.proxy.naming import Target, read_startup
from neon_services.proxy.refusals import Refusal


async def test_an_md5_role_on_a_pooled_name_counts_as_a_direct_session(monkeypatch):
    pooler = Compute("127.0.0.1", 3, endpoint="ep", direct_port=1)
    control_plane = AsyncMock(**{"wake.return_value": pooler, "verifier.return_value": ""})
    rates = (Rate(100, 1),)
    computes = Computes(control_plane, LimitSettings(rates, rates, sessions_per_endpoint=1, connections_per_client=9), 1)
    monkeypatch.setattr(cleartext, "connect_in_clear", AsyncMock(return_value=Mock()))
    monkeypatch.setattr(cleartext, "log_in", AsyncMock(side_effect=lambda compute, *_: Mock(compute=compute)))
    arguments = computes, Target("ep", pooled=True), "127.0.0.1", read_startup(pgwire.startup_message({"user": "aged"})), "x"

    session, end = await cleartext.begin_session(*arguments)
    assert session.compute == pooler.direct
    with pytest.raises(Refusal, match="Too many connections to this endpoint"):
        await cleartext.begin_session(*arguments)
    end()
    await cleartext.begin_session(*arguments)
