"""Which safekeepers give a lost timeline back: whoever may have committed WAL comes before the bucket."""

import copy
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

import pytest

from neon_services.control_plane.nodes.client import NodeClient, NodeError
from neon_services.control_plane.nodes.timelines import TimelineKeeper
from neon_services.control_plane.reconcile.commit_watermarks import KEY
from neon_services.control_plane.reconcile.reconciler import Reconciler
from neon_services.control_plane.reconcile.recovery import Kept, Recovery
from neon_services.control_plane.state.log import ControlLog, encode_object
from neon_services.control_plane.state.model import Branch, Pageserver, Project, Refused, Safekeeper, State, Timeline
from neon_services.ground.remote_storage import LocalFsStorage


class Cluster:
    """Its log, with a project for each timeline, and safekeepers of which some have the timelines."""

    def __init__(self, timelines: dict[str, Timeline], flushed: dict[str, str], bucket: Path) -> None:
        projects = {
            name: Project(
                name, name, 15, 1, 1, pageserver=1, timelines={name: one}, branches={"br": Branch("main", name, 1, 1)}
            )
            for name, one in timelines.items()
        }
        safekeepers = {i: Safekeeper(f"sk{i}", 1, 2) for i in range(1, 6)}
        self.state = State(projects=projects, safekeepers=safekeepers, pageservers={1: Pageserver("ps1", 1, "ps1", 2)})
        self.storage = LocalFsStorage(bucket)
        self.flushed, self.pulled = flushed, dict[str, list[str]]()
        self.failing: dict[str, int | None] = {}  # status by a part of the URL
        self.failed = 0

    async def recover(self) -> list[Kept]:
        keeper = TimelineKeeper(cast(NodeClient, self), cast(Any, None))
        recovery = Recovery(cast(ControlLog, self), cast(NodeClient, self), keeper, cast(Reconciler, self))
        return await recovery.recover(copy.deepcopy(self.state))

    async def reconcile(self, _project_id: str) -> None:
        """The pageserver has it."""

    async def read(self) -> State:
        return self.state

    async def decide(self, _what: str, change: Callable[[State], Any]) -> Any:
        return change(self.state)

    def _reach(self, url: str) -> str:
        for part, status in self.failing.items():
            if part in url:
                self.failed += 1
                raise NodeError(url, status)
        return url.split("/")[2].partition(":")[0]

    async def find(self, _scope: Any, url: str) -> Any:
        lsn = self.flushed.get(self._reach(url))
        return lsn and {"acceptor_state": {"epoch": 1}, "flush_lsn": lsn, "commit_lsn": "0/200"}  # as after a power cut

    async def call(self, scope: Any, _method: str, url: str, body: Any = None, **_: Any) -> Any:
        host = self._reach(url)
        if url.endswith("/pull_timeline"):
            self.pulled[host] = [self._reach(source) for source in body["http_hosts"]]
        if url.endswith("/restore"):
            assert body["survivor"], "taken from the bucket, although safekeepers have it"
            return {"replaced": False}
        return {"last_record_lsn": "0/100"} if host.startswith("ps") else await self.find(scope, url)

    def restored(self) -> list[str]:
        return [name for name, project in self.state.projects.items() if project.timelines[name].lost_at]


async def test_while_members_change_the_new_ones_may_have_what_the_old_ones_lost(tmp_path: Path) -> None:
    timeline = Timeline([1, 2, 3], new_safekeepers=[1, 4, 5], ready=True)
    cluster = Cluster({"t": timeline}, {"sk4": "0/900", "sk5": "0/800"}, tmp_path)
    (kept,) = await cluster.recover()
    assert (kept.lsn, kept.noted_lsn) == ("0/900", "")
    assert cluster.pulled == {lost: ["sk4", "sk5"] for lost in ("sk1", "sk2", "sk3")}


@pytest.mark.parametrize(("noted", "lost_bytes"), [(0xA00, 0x100), (0x880, 0)])
@pytest.mark.parametrize("lost_before", [0, 7, 1e11], ids=["first", "second", "clock"])
async def test_lost_is_what_was_noted_behind_the_survivor(
    tmp_path: Path, lost_before: float, noted: int, lost_bytes: int
) -> None:
    timeline = Timeline([1, 2, 3], ready=True, lost_at=lost_before, kept_lsn="0/900" if lost_before else "")
    cluster = Cluster({"t": timeline}, {"sk1": "0/900"}, tmp_path)
    await cluster.storage.put(KEY, encode_object({"latest": {"t": [lost_before, noted, 5]}}))
    (kept,) = await cluster.recover()
    assert (kept.lsn, kept.noted_lsn, kept.noted_at, kept.lost_bytes) == ("0/900", f"0/{noted:X}", 5, lost_bytes)


async def test_a_timeline_that_cannot_come_back_keeps_no_other_away(tmp_path: Path) -> None:
    cluster = Cluster({name: Timeline([1, 2, 3], ready=True) for name in ("bad", "good")}, {"sk1": "0/900"}, tmp_path)
    cluster.failing = {"/bad/restore": 500}
    with pytest.raises(Refused, match="bad/main") as refusal:
        await cluster.recover()
    assert (refusal.value.status, cluster.restored()) == (500, ["good"])


async def test_a_silent_safekeeper_is_asked_once_and_keeps_only_its_own_timelines_away(tmp_path: Path) -> None:
    members = {"a": [1, 2, 4], "b": [1, 2, 4], "good": [1, 2, 3]}
    cluster = Cluster({name: Timeline(ids, ready=True) for name, ids in members.items()}, {"sk1": "0/900"}, tmp_path)
    cluster.failing = {"sk4": None}
    with pytest.raises(Refused, match="does not answer") as refusal:
        await cluster.recover()
    assert (refusal.value.status, cluster.restored(), cluster.failed) == (409, ["good"], 1)


async def test_a_timeline_that_is_being_deleted_is_not_lost(tmp_path: Path) -> None:
    cluster = Cluster({"t": Timeline([1, 2, 3], ready=True)}, {"sk1": "0/900"}, tmp_path)
    cluster.state.projects["t"].branches.clear()
    assert await cluster.recover() == [] and not cluster.pulled
