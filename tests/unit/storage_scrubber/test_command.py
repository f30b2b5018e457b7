"""The command over a bucket with a timeline's layers and its WAL: each kind of damage is named, with what is lost."""

import asyncio
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest

from neon_services.ground.lsn import format_lsn, segment_file_name
from neon_services.pageserver.layers.remote_layout import timeline_prefix
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.safekeeper.offload.wal_backup import upload_segment
from neon_services.storage_scrubber.main import main
from tests.unit.pageserver.engine_fixtures import Engine
from tests.unit.pageserver.maintenance.support import DAMAGES, flip, some_timeline
from tests.unit.safekeeper.offload.support import SEGMENT, START, World, back_up_partial
from tests.unit.safekeeper.timeline_support import TTID


@dataclass(frozen=True)
class Bucket:
    """Where everything is: the timeline's layers and index, and its WAL."""

    pages: Path
    wal: Path

    def check(self, *options: str) -> int:
        return main(["--pages", f"{{local_path='{self.pages}'}}", "--wal", f"{{local_path='{self.wal}'}}", *options])

    @property
    def timeline(self) -> Path:
        return self.pages / timeline_prefix(TenantShardId(TTID.tenant_id), TTID.timeline_id)

    def segment(self, number: int) -> Path:
        return self.wal / str(TTID) / segment_file_name(START // SEGMENT + number, SEGMENT)


@pytest.fixture(scope="module")
def whole(tmp_path_factory: pytest.TempPathFactory) -> Bucket:
    base = tmp_path_factory.mktemp("whole")

    async def fill() -> None:
        engine = Engine(base)
        await some_timeline(engine, ttid=TTID)
        await engine.crash()
        world = World(base)
        for segment in range(START // SEGMENT, world.wal.end // SEGMENT):
            await upload_segment(world.timeline, segment)
        await back_up_partial(world.timeline)

    asyncio.run(fill())
    return Bucket(base / "remote", base / "bucket")


@pytest.fixture
def bucket(whole: Bucket, tmp_path: Path) -> Bucket:
    shutil.copytree(whole.pages, tmp_path / "pages")
    shutil.copytree(whole.wal, tmp_path / "wal")
    return Bucket(tmp_path / "pages", tmp_path / "wal")


def damages(output: str) -> list[str]:
    return [line.split()[1].rstrip(":") for line in output.splitlines() if "CORRUPT" in line]


def test_a_whole_bucket(bucket: Bucket, capsys: pytest.CaptureFixture[str]) -> None:
    assert bucket.check() == 0
    output = capsys.readouterr().out
    assert "everything is intact" in output and "5 segments" in output and not damages(output)


@pytest.mark.parametrize("kind", DAMAGES)
def test_a_damaged_layer(bucket: Bucket, kind: str, capsys: pytest.CaptureFixture[str]) -> None:
    other, layer = sorted(bucket.timeline.glob("0*"), key=lambda path: path.name.split("__")[1])[-2:]
    DAMAGES[kind](layer, other)
    assert bucket.check() == 3
    output = capsys.readouterr().out
    assert damages(output) == [str(layer.relative_to(bucket.pages))]
    assert "lost: changes of" in output


@pytest.mark.parametrize("damage", [flip(100), DAMAGES["truncated"]])
def test_a_damaged_index(bucket: Bucket, damage: Callable[[Path, Path], object], capsys: pytest.CaptureFixture[str]) -> None:
    (index,) = bucket.timeline.glob("index_part*")
    damage(index, index)
    assert bucket.check("--delete-unnamed", "--grace-period", "0s") == 3
    output = capsys.readouterr().out
    assert len(damages(output)) == 1 and "index_part.json-00000001 is not a valid index" in output
    assert list(bucket.timeline.glob("0*")), "all that is left"


@pytest.mark.parametrize(("gone", "said"), [("index_part*", "it has no index"), ("*", "neither an index nor layers")])
def test_a_timeline_without_an_index_is_not_intact(bucket, gone, said, capsys):
    for path in bucket.timeline.glob(gone):
        path.unlink()
    if gone == "*":
        bucket.timeline.rmdir()
    assert bucket.check() == 3
    output = capsys.readouterr().out
    assert len(damages(output)) == 1 and said in output


@pytest.mark.parametrize(
    ("damage", "lost_from"),
    [(flip(100_000), None), (flip(30), None), (DAMAGES["truncated"], 2), (DAMAGES["missing"], 2), (DAMAGES["swapped"], None)],
)
def test_damaged_wal(
    bucket: Bucket, damage: Callable[[Path, Path], object], lost_from: int | None, capsys: pytest.CaptureFixture[str]
) -> None:
    segment = bucket.segment(2)
    damage(segment, bucket.segment(1))
    assert bucket.check() == 3
    output = capsys.readouterr().out
    assert damages(output) == [str(segment.relative_to(bucket.wal))], output
    begin = (START // SEGMENT + 2) * SEGMENT
    assert f"to {format_lsn(begin + SEGMENT)}; layers have everything up to" in output
    if lost_from is not None:
        assert f"lost: WAL from {format_lsn(begin)} to" in output


def test_a_damaged_record_across_two_segments(bucket: Bucket, capsys: pytest.CaptureFixture[str]) -> None:
    """Its checksum comes with its end: which part is damaged, nobody can say."""
    flip(-5)(bucket.segment(1), bucket.segment(1))
    assert bucket.check() == 3
    output = capsys.readouterr().out
    assert damages(output) == [str(bucket.segment(2).relative_to(bucket.wal))]
    assert "the record begins in the segment before, and one of the two is corrupt" in output


def test_a_damaged_partial_segment(bucket: Bucket, capsys: pytest.CaptureFixture[str]) -> None:
    (part,) = bucket.segment(0).parent.glob("*.partial")
    flip(-200)(part, part)
    assert bucket.check() == 3
    assert damages(capsys.readouterr().out) == [str(part.relative_to(bucket.wal))]


def test_a_place_without_data_is_not_whole(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "empty").mkdir()
    for place, problem in (("empty", "check the bucket and prefix"), ("absent", "there is no directory")):
        for option in ("--pages", "--wal"):
            assert main([option, f"{{local_path='{tmp_path / place}'}}"]) == 2
            assert problem in capsys.readouterr().err
    assert not (tmp_path / "absent").exists()
    assert main([]) == 2 and main(["--wal", "{local_path='/tmp'}", "--delete-unnamed"]) == 2
