"""Large frozen layers are written side by side, and published oldest first."""

import errno
import threading

import pytest

from neon_services.ground.ids import TimelineId
from neon_services.pageserver.layers.values import IMAGE, split_key
from neon_services.pageserver.timeline import flush
from tests.harness.waiting import until
from tests.unit.pageserver.compaction.support import PAGE, put
from tests.unit.pageserver.engine_fixtures import Engine, new_shard


@pytest.mark.parametrize("fails", [False, True])
async def test_a_layer_that_is_written_first_waits_for_the_older_one(tmp_path, monkeypatch, fails):
    engine = Engine(tmp_path)
    timeline = await (await engine.attach(new_shard())).create_timeline(TimelineId.generate(), pg_version=15)
    before, layers = await timeline.freeze_and_flush(), timeline.layer_map.layers
    directory, write, may_go_on = timeline.layer_map.directory, flush.write_level0, threading.Event()
    files, errors = set(directory.iterdir()), [OSError(errno.ENOSPC, "full")] * fails

    def write_the_older_one_late(frozen, *arguments):
        if frozen.start_lsn == before + 1:
            assert may_go_on.wait(60)
            if errors:
                raise errors.pop()
        return write(frozen, *arguments)

    monkeypatch.setattr(flush, "write_level0", write_the_older_one_late)
    monkeypatch.setattr(flush, "_LARGE_BYTES", 0)
    monkeypatch.setattr(flush, "LAYERS_AT_A_TIME", 2)
    versions = {}
    for value in (b"older", b"newer"):
        versions[put(timeline, PAGE, value, IMAGE)] = value
        timeline.freeze()
    await until(lambda: any(not path.suffix for path in set(directory.iterdir()) - files), "the newer layer")
    assert (timeline.disk_consistent_lsn, timeline.layer_map.layers) == (before, layers)
    may_go_on.set()
    assert await timeline.freeze_and_flush() == timeline.disk_consistent_lsn == max(versions)
    assert not errors and not timeline.in_memory_layers() and len(set(directory.iterdir()) - files) == 2
    assert {lsn: await timeline.get(*split_key(PAGE), lsn) for lsn in versions} == versions
    await engine.crash()
