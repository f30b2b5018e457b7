"""The mirror of a cluster without projects, when its own objects are damaged or the cluster is restored in place."""

import asyncio
import contextlib
import shutil

import pytest

from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.people import ApiKey
from neon_services.ground.remote_storage import open_remote_storage
from neon_services.mirror.replicator import Replicator
from neon_services.mirror.restore import choose_point, restore, verify
from neon_services.mirror.site import Site
from neon_services.mirror.store import Store, point_key
from neon_services.storage_scrubber.keys import main as neon_keys
from tests.harness.waiting import eventually


class Scene:
    def __init__(self, base):
        self.base = base
        (base / "root.key").write_text("ab" * 32)

    def site(self):
        return Site.open(*({"local_path": str(self.base / "cluster" / part)} for part in ("", "pages", "wal")))

    def store(self):
        encryption = {"root_keys_file": str(self.base / "root.key")}
        return Store(open_remote_storage({"local_path": str(self.base / "mirror"), "encryption": encryption}))

    @contextlib.asynccontextmanager
    async def following(self):
        self.replicator = Replicator(self.site(), self.store(), interval_s=0.02)
        task = asyncio.create_task(self.replicator.run())
        try:
            yield
        finally:
            task.cancel()
            await asyncio.wait([task])

    async def change(self, name):
        """The point that has the change."""
        log, before = ControlLog(self.site().control, writer="test"), self.replicator.point
        await log.decide(name, lambda state: state.api_keys.update({name: ApiKey(name, "", 0)}))
        replicator = self.replicator
        await eventually(
            lambda: replicator.works and replicator.point is not before and replicator.point.log_number == log.number, "a point"
        )
        return replicator.point


async def test_a_corrupt_point_is_passed_over(tmp_path):
    scene = Scene(tmp_path)
    async with scene.following():
        good, bad = await scene.change("a"), await scene.change("b")
    (tmp_path / "mirror" / point_key(bad.number)).write_text("junk")
    assert await choose_point(scene.store(), None) == good
    async with scene.following():
        assert (await scene.change("c")).number > bad.number


async def test_an_emptied_mirror_begins_again_with_keys_that_are_stored(tmp_path):
    scene = Scene(tmp_path)
    async with scene.following():
        await scene.change("a")
        (tmp_path / "mirror/keys").rename(tmp_path / "lost keys")
        (tmp_path / "mirror/control").rename(tmp_path / "lost points")
        await eventually(lambda: list(tmp_path.glob("mirror/control/points/*1")), "a first point again")
        point = await scene.change("b")
    assert await verify(scene.store(), point)


async def test_a_cluster_that_is_restored_in_place_is_followed_at_once(tmp_path):
    scene = Scene(tmp_path)
    async with scene.following():
        early = await scene.change("a")
        for name in "bcd":
            await scene.change(name)
        shutil.rmtree(tmp_path / "cluster/control")
        await eventually(lambda: not scene.replicator.works, "the mirror to notice")
        await restore(scene.store(), scene.site(), early.at)
        assert (await scene.change("e")).log_number == early.log_number + 1
    assert "nothing was copied" in (await restore(scene.store(), scene.site(), early.at))[-1]


@pytest.mark.parametrize(("damage", "text"), [("garbage", "is corrupt"), ("deleted", "there are no keys")])
def test_the_check_of_keys_fails_when_they_are_destroyed(tmp_path, capsys, damage, text):
    asyncio.run(Scene(tmp_path).store().put("control/blobs/", b""))
    table = f"{{local_path='{tmp_path}/mirror', encryption={{root_keys_file='{tmp_path}/root.key'}}}}"
    assert neon_keys(["check", "--remote-storage", table]) == 0
    (path,) = tmp_path.glob("mirror/keys/cluster/*")
    path.unlink() if damage == "deleted" else path.write_bytes(bytes(60))
    assert neon_keys(["check", "--remote-storage", table]) == 1
    assert text in capsys.readouterr().err
