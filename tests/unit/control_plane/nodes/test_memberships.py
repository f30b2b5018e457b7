"""Changes of a timeline's safekeepers, as the log records them."""

from neon_services.consensus.migration import CompareAndSet, Row
from neon_services.control_plane.nodes import memberships
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import Project, Safekeeper, Timeline
from neon_services.ground.remote_storage import LocalFsStorage


async def test_the_cleanup_after_one_move_keeps_the_request_for_the_next(tmp_path):
    def fill(state):
        state.safekeepers.update({number: Safekeeper("sk", number, number) for number in (1, 2, 3, 4)})
        moved = Timeline([1, 2, 4], 3, wanted_safekeepers=[1, 2, 3], former_safekeepers=[3], ready=True)
        state.projects["p"] = Project("p", "tenant", 15, 1, 1, pageserver=1, timelines={"t": moved})

    log = ControlLog(LocalFsStorage(tmp_path), writer="cp")
    await log.decide("begin", fill)
    row = memberships._row(log.state, log.state.projects["p"].timelines["t"])
    excluded = CompareAndSet(row, Row(row.mconf, ()))
    assert await memberships.Memberships(log, None, None)._compare_and_set(excluded, "p", "t", set())
    timeline = log.state.projects["p"].timelines["t"]
    assert (timeline.former_safekeepers, timeline.wanted_safekeepers) == ([], [1, 2, 3])
