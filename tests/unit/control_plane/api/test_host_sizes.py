"""The cores with which a compute host is registered, and the endpoints that it gets for them."""

from tests.unit.control_plane.api.support import play


def test_cores_are_checked_kept_and_used():
    async def script(world, ask, made):
        async def register(name, **more):
            host = {"url": f"http://{name}:3079", "pg_versions": [15]}
            return (await world.ask("POST", f"/control/v1/compute_host/{name}", host | more))[0]

        async def hosts():
            return {host["id"]: host["cores"] for host in (await world.ask("GET", "/control/v1/compute_host"))[1]}

        assert [await register("ch1", cores=8), await register("ch2", cores=32)] == [200, 200]
        assert [await register("ch2", cores=cores) for cores in (-1, 10**9, 10**400, None)] == [400, 400, 400, 200]
        assert await hosts() == {"ch1": 8, "ch2": 32}
        for _ in range(2):  # by their number, the second would go to the small host
            status, _ = await ask("POST", "/branches", {"endpoints": [{"type": "read_write", "autoscaling_limit_max_cu": 16}]})
            assert status == 201
        (project,) = world.judge.states[-1].projects.values()
        assert [one.compute_host for one in project.endpoints.values() if one.compute_units == 16] == ["ch2", "ch2"]

    play(script)
