"""Which safekeepers give a lost timeline back: whoever may have committed WAL comes before the bucket."""

from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

from neon_services.control_plane.commit_notes import KEY
from neon_services.control_plane.log import ControlLog, encode_object
from neon_services.control_plane.nodes import NodeClient
from neon_services.control_plane.reconciler import Reconciler
from neon_services.control_plane.recovery import Recovery
from neon_services.control_plane.state import Branch, Pageserver, Project, Safekeeper, State, Timeline
from neon_services.control_plane.timelines import TimelineKeeper
from neon_services.ground.remote_storage import LocalFsStorage


class Cluster:
    """Its log, and safekeepers of which some have the timeline."""

    def __init__(self, state: State, flushed: dict[str, str], bucket: Path) -> None:
        self.storage = LocalFsStorage(bucket)
        self.state, self.flushed, self.pulled = state, flushed, dict[str, list[str]]()

    async def reconcile(self, _project_id: str) -> None:
        """The pageserver has it."""

    async def decide(self, _what: str, change: Callable[[State], Any]) -> Any:
        return change(self.state)

    async def find(self, _scope: Any, url: str) -> Any:
        lsn = self.flushed.get(url.split("/")[2].partition(":")[0])
        return lsn and {"acceptor_state": {"epoch": 1}, "flush_lsn": lsn, "commit_lsn": lsn}

    async def call(self, scope: Any, _method: str, url: str, body: Any = None, **_: Any) -> Any:
        host = url.split("/")[2].partition(":")[0]
        if url.endswith("/pull_timeline"):
            self.pulled[host] = [source.split("/")[2].partition(":")[0] for source in body["http_hosts"]]
        if url.endswith("/restore"):
            assert body["survivor"], "taken from the bucket, although safekeepers have it"
            return {"replaced": False}
        return {"last_record_lsn": "0/100"} if host.startswith("ps") else await self.find(scope, url)


async def test_while_members_change_the_new_ones_may_have_what_the_old_ones_lost(tmp_path: Path) -> None:
    timeline = Timeline([1, 2, 3], new_safekeepers=[1, 4, 5], ready=True)
    project = Project(
        "shop", "tenant", 15, 1, 1, pageserver=1, timelines={"t": timeline}, branches={"br": Branch("main", "t", 1, 1)}
    )
    safekeepers = {i: Safekeeper(f"sk{i}", 1, 2) for i in range(1, 6)}
    state = State(projects={"p": project}, safekeepers=safekeepers, pageservers={1: Pageserver("ps1", 1, "ps1", 2)})
    cluster = Cluster(state, {"sk4": "0/900", "sk5": "0/800"}, tmp_path)
    await cluster.storage.put(KEY, encode_object({"latest": {"t": [0, 0xA00, 5]}}))
    keeper = TimelineKeeper(cast(NodeClient, cluster), cast(Any, None))
    recovery = Recovery(cast(ControlLog, cluster), cast(NodeClient, cluster), keeper, cast(Reconciler, cluster))
    (kept,) = await recovery.recover(state)
    assert (kept.lsn, kept.lost_lsn, kept.lost_bytes, kept.committed_at) == ("0/900", "0/A00", 0x100, 5)
    assert cluster.pulled == {lost: ["sk4", "sk5"] for lost in ("sk1", "sk2", "sk3")}
