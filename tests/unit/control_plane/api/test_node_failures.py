"""What clients of the API get when a node refuses or is away: the real control plane, over the simulation's models."""

import asyncio
import re

import pytest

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


async def running_child(ask):
    _, child = await ask("POST", "/branches", {"branch": {}, "endpoints": [{"type": "read_write"}]})
    ids = {"branch": child["branch"]["id"], "endpoint": child["endpoints"][0]["id"]}
    assert (await ask("POST", f"/endpoints/{ids['endpoint']}/start"))[1]["endpoint"]["current_state"] == "active"
    return ids


def refuse_deletions(monkeypatch):
    handle = ComputeHost.handle

    def refuse(host, method, *rest):
        if method == "DELETE":
            raise Refusal(503, "it is starting")
        return handle(host, method, *rest)

    monkeypatch.setattr(ComputeHost, "handle", refuse)


_ENDPOINT, _BRANCH, _HARD = "/endpoints/{endpoint}", "/branches/{branch}", "/branches/{branch}?hard_delete=true"


@pytest.mark.parametrize("path", [_ENDPOINT, _BRANCH, _HARD, ""])
def test_a_deletion_stops_its_computes_before_the_response(path):
    async def script(world, ask, _):
        ids = await running_child(ask)
        status, body = await ask("DELETE", path.format(**ids))
        assert not any(ids["endpoint"] in host.running for host in world.compute_hosts)
        assert status == 200 and "warning" not in body
        assert [one["status"] for one in body.get("operations", [])] == ["finished"] * bool(path)

    play(script)


@pytest.mark.parametrize("paths", [[_ENDPOINT], [_BRANCH], [_HARD], [_BRANCH, _HARD]])
def test_a_deletion_runs_while_its_compute_may_take_commits_and_delays_nothing_else(monkeypatch, paths):
    async def script(world, ask, _):
        ids = await running_child(ask)
        refuse_deletions(monkeypatch)
        for path in paths:
            (operation,) = (await ask("DELETE", path.format(**ids)))[1]["operations"]

        async def status_a_minute_later():
            await asyncio.sleep(60)  # of simulated time
            return (await ask("GET", f"/operations/{operation['id']}"))[1]["operation"]["status"]

        other = (await ask("POST", "/branches", {"branch": {}}))[1]["branch"]["id"]
        assert [one["status"] for one in (await ask("DELETE", f"/branches/{other}"))[1]["operations"]] == ["finished"]
        assert await status_a_minute_later() == "running"
        monkeypatch.undo()
        assert await status_a_minute_later() == "finished"
        assert not any(ids["endpoint"] in host.running for host in world.compute_hosts)

    play(script)


def test_the_deletion_of_a_project_warns_of_a_compute_that_may_still_run(monkeypatch):
    async def script(world, ask, _):
        ids = await running_child(ask)
        refuse_deletions(monkeypatch)
        assert ids["endpoint"] in (await ask("DELETE", ""))[1]["warning"]

    play(script)
