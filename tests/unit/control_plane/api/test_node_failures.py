"""What clients of the API get when a node refuses or is away: the real control plane, over the simulation's models."""

import re

from simulation.control_plane.nodes import ComputeHost, Refusal
from tests.unit.control_plane.api.support import play


def test_a_configuration_that_a_running_compute_refuses_fails_its_operation(monkeypatch):
    def refuse(*_):
        raise Refusal(422, "out of shared memory")

    async def script(world, ask, made):
        endpoint = f"/endpoints/{made['endpoints'][0]['id']}"
        await ask("POST", f"{endpoint}/start")
        monkeypatch.setattr(ComputeHost, "_wake", refuse)
        await ask("PATCH", endpoint, {"endpoint": {"suspend_timeout_seconds": 600}})
        (operation,) = (one for one in (await ask("GET", "/operations"))[1]["operations"] if one["action"] == "apply_config")
        assert operation["status"] == "failed"
        assert re.search("does not run with its new configuration: .*out of shared memory", operation["error"])

    play(script)


def test_a_password_is_revealed_while_the_pageserver_is_away(monkeypatch):
    def refuse(*_):
        raise Refusal(503, "it is starting")

    async def script(world, ask, made):
        path = f"/branches/{made['branch']['id']}/roles/neondb_owner/reveal_password"
        before = await ask("GET", path)
        monkeypatch.setattr(type(world.pageservers[0]), "handle", refuse)
        assert await ask("GET", path) == before and before[0] == 200

    play(script)
