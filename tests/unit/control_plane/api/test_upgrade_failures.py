"""A major upgrade that fails leaves the branch as it was, and serving: the real control plane over the simulation's models."""

from neon_services.control_plane.api import upgrade
from neon_services.control_plane.nodes.upgrades import UpgradeWork
from simulation.control_plane.nodes import ComputeHost, Refusal
from simulation.control_plane.world import World
from tests.unit.control_plane.api.support import play


def fails(monkeypatch, status, words):
    monkeypatch.setattr(upgrade, "SETTLE_S", 150)  # the simulated bucket can be slow

    async def script(world, ask, made):
        branch, endpoint = f"/branches/{made['branch']['id']}", f"/endpoints/{made['endpoints'][0]['id']}"
        for name in ("ch1", "ch2"):
            host = {"url": f"http://{name}:3079", "pg_versions": [15, 16]}
            assert (await world.ask("POST", f"/control/v1/compute_host/{name}", host))[0] == 200
        answered, body = await ask("POST", f"{branch}/upgrade", {"pg_version": 16, "finalize": True})
        assert (answered, words in body["message"]) == (status, True), body
        branches = (await ask("GET", "/branches"))[1]["branches"]
        assert [(one["id"], one["pg_version"]) for one in branches] == [(made["branch"]["id"], 15)]
        (failed,) = (one for one in (await ask("GET", "/operations"))[1]["operations"] if one["status"] == "failed")
        assert words in failed["error"]
        assert (await ask("POST", f"{endpoint}/start"))[1]["endpoint"]["current_state"] == "active"

    play(script)


def test_a_write_behind_the_control_planes_back_stops_the_switch(monkeypatch):
    pause = UpgradeWork.pause_writes

    async def later_lsn(_):
        return "FF/0"

    async def pause_and_write(work):
        lsn = await pause(work)
        monkeypatch.setattr(UpgradeWork, "last_lsn", later_lsn)
        return lsn

    monkeypatch.setattr(UpgradeWork, "pause_writes", pause_and_write)
    fails(monkeypatch, 409, "has written to the branch")


def test_the_compute_hosts_refusal_reaches_the_client(monkeypatch):
    def refuse(*_):
        raise Refusal(422, "pg_upgrade has failed")

    monkeypatch.setattr(ComputeHost, "_upgrade", refuse)
    fails(monkeypatch, 422, "pg_upgrade has failed")


def test_a_bug_while_writes_are_paused_is_reported_and_ends_the_pause(monkeypatch):
    reported = []
    monkeypatch.setattr(upgrade, "report_failure", lambda what, error: reported.append(type(error)))
    monkeypatch.setattr(upgrade, "replace_timeline", lambda *_: 1 / 0)
    monkeypatch.setattr(World, "fail", lambda world, invariant, *_: reported.append(invariant))
    fails(monkeypatch, 500, "internal error: ZeroDivisionError")
    assert reported == [ZeroDivisionError, "nothing unforeseen happens"]  # the simulation notices the planted bug, too
