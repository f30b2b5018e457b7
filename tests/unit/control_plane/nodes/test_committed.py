"""A new branch has every commit that clients were told of, also when the compute died before it told the safekeepers."""

from typing import Any, cast

import pytest

from neon_services.control_plane.nodes import timelines
from neon_services.control_plane.nodes.client import NodeClient, NodeError
from neon_services.control_plane.nodes.computes import Computes
from neon_services.control_plane.nodes.timelines import TimelineKeeper, Unconfirmed
from neon_services.control_plane.state.model import Branch, Endpoint, Missing, Project, Safekeeper, State, Timeline


class Nodes:
    """Two safekeepers have WAL that nobody has confirmed; the third has more, but of an earlier leader."""

    def __init__(self, *, has_host: bool = True) -> None:
        self.committed, self.woken, self._has_host = "0/100", list[str](), has_host

    async def call(self, _scope: Any, _method: str, url: str, **_: Any) -> Any:
        stale = "sk3" in url
        epoch, flushed = (1, "0/900") if stale else (2, "0/200")
        return {"acceptor_state": {"epoch": epoch}, "flush_lsn": flushed, "commit_lsn": "0/80" if stale else self.committed}

    async def wake(self, project_id: str, endpoint_id: str) -> None:
        if not self._has_host:
            raise NodeError("no compute host answers")
        self.woken.append(f"{project_id} {endpoint_id}")
        self.committed = "0/200"

    run_primary = wake


async def committed(nodes: Nodes, *, endpoints: bool = True, static: bool = False) -> str:
    project = Project("shop", "tenant", 15, 1, 1, pageserver=1, fixed=static)
    project.timelines["main"] = Timeline([1, 2, 3], ready=True)
    project.branches["br"] = Branch("main", "main", 1, 1)
    if endpoints:
        project.endpoints["ep"] = Endpoint("br", "compute1", 1, 1)
    state = State(projects={"p": project}, safekeepers={i: Safekeeper(f"sk{i}", 1, 2) for i in (1, 2, 3)})
    return await TimelineKeeper(cast(NodeClient, nodes), cast(Computes, nodes))._committed(state, project, "main")


@pytest.fixture(autouse=True)
def impatience(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timelines, "_CONFIRMED_WITHIN_S", 0)


async def test_the_next_compute_confirms_what_the_dead_one_could_not() -> None:
    nodes = Nodes()
    assert await committed(nodes) == "0/200"
    assert nodes.woken == ["p ep"]
    assert await committed(nodes) == "0/200"
    assert len(nodes.woken) == 1, "nothing was left to confirm"


async def test_the_branch_waits_for_that_compute() -> None:
    with pytest.raises(Unconfirmed, match="wait for its endpoint: no compute host answers"):
        await committed(Nodes(has_host=False))


async def test_without_an_endpoint_a_temporary_compute_confirms_it() -> None:
    nodes = Nodes()
    assert (await committed(nodes, endpoints=False), nodes.woken) == ("0/200", ["p br"])


async def test_only_a_static_compute_itself_can_confirm_its_commits() -> None:
    with pytest.raises(Unconfirmed, match="start the static compute of branch main"):
        await committed(Nodes(), endpoints=False, static=True)


async def test_another_request_may_have_used_and_removed_the_temporary_compute() -> None:
    class Raced(Nodes):
        async def run_primary(self, project_id, branch_id):
            await self.wake(project_id, branch_id)
            raise Missing("endpoint ep does not exist")

    assert await committed(Raced(), endpoints=False) == "0/200"
