"""Real safekeepers, a broker and a bucket in a directory: WAL arrives whole, leaves the disk, and reads the same as before."""

import asyncio
import random
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from neon_services.ground.errors import NeonError
from neon_services.ground.ids import TenantTimelineId
from neon_services.ground.lsn import Lsn, format_lsn, segment_file_name
from tests.harness import seeds
from tests.harness.waiting import eventually
from tests.support.cluster import http
from tests.support.offload_support import (
    SEGMENT,
    local_segments,
    metric,
    objects,
    options,
    pageserver_has_everything,
    proposer,
    wait_for_backup,
)
from tests.support.safekeeper_support import (
    new_ttid,
    read_stream,
    running_fleet,
    until,
)
from tests.unit.safekeeper.walmaker import WalMaker

pytestmark = [pytest.mark.long, pytest.mark.cluster]
START = Lsn(SEGMENT + 0x2028)


def check_full_segments(found: dict[str, bytes], wal: WalMaker) -> int:
    """Every full segment in the bucket has the right bytes; how many there are."""
    count = 0
    for number in range(START // SEGMENT, wal.end // SEGMENT):
        content = found.get(segment_file_name(number, SEGMENT))
        if content is not None:
            count += 1
            assert len(content) == SEGMENT
            begin = max(START, number * SEGMENT)
            assert content[begin - number * SEGMENT :] == wal.slice(begin, (number + 1) * SEGMENT)
    return count


async def test_wal_reaches_the_bucket_leaves_the_disk_and_reads_the_same(tmp_path: Path) -> None:
    bucket = tmp_path / "bucket"
    with running_fleet(tmp_path, 3, *options(bucket)) as fleet:
        ttid = new_ttid()
        wal = WalMaker(START, SEGMENT)
        for victim in fleet.nodes:
            leader = proposer(wal, ttid)
            await leader.elect(fleet.nodes)
            wal.until(wal.end + 3 * SEGMENT, 60_000)
            await leader.stream(wal.end)
            victim.kill()
            wal.until(wal.end + 3 * SEGMENT, 60_000)
            await leader.stream(wal.end, members=[member for member in leader.members if member.node is not victim])
            await wait_for_backup(fleet, ttid, leader.commit)
            leader.leave()
            victim.start()
        leader = proposer(wal, ttid)
        await leader.elect(fleet.nodes)
        await leader.stream(wal.end)
        await wait_for_backup(fleet, ttid, wal.end)
        full = wal.end // SEGMENT - START // SEGMENT
        assert full >= 18
        assert check_full_segments(objects(bucket, ttid), wal) == full
        for node in fleet.nodes:
            for name, content in local_segments(node, ttid).items():
                assert name.endswith(".partial") or objects(bucket, ttid)[name] == content
        digests = [node.digest(ttid, START, wal.end) for node in fleet.nodes]
        assert len(set(digests)) == 1
        assert all(len(local_segments(node, ttid)) == full + 1 for node in fleet.nodes), "the pageserver has nothing yet"
        await pageserver_has_everything(fleet.nodes[0], ttid, wal.end)
        await until(lambda: all(len(local_segments(node, ttid)) == 1 for node in fleet.nodes), "the WAL to leave the disks", 30)
        for node in fleet.nodes:
            assert node.digest(ttid, START, wal.end) == digests[0]
        node = fleet.nodes[1]
        reader = await node.connect(ttid, "reader")
        assert await read_stream(reader, START, wal.end) == bytes(wal.data)
        reader.abort()
        # a member that lags so far is fed from the bucket, too
        donor = await node.connect(ttid, "safekeeper_9")
        command = f"START_REPLICATION PHYSICAL {format_lsn(START)} (term='{leader.term}')"
        assert await read_stream(donor, START, wal.end, command) == bytes(wal.data)
        donor.abort()
        assert metric(node, "safekeeper_removed_wal_segments_total") >= 1
        leader.leave()
        # and after a restart
        node.kill()
        node.start()
        assert node.digest(ttid, START, wal.end) == digests[0]
        memory = http("GET", node.url("/v1/debug_dump?dump_memory=true"))["timelines"][0]["memory"]
        assert memory["last_removed_segno"] == wal.end // SEGMENT - 1


async def test_a_store_that_fails_for_a_while(tmp_path: Path) -> None:
    bucket, away = tmp_path / "bucket", tmp_path / "away"
    with running_fleet(tmp_path, 3, *options(bucket)) as fleet:
        ttid = new_ttid()
        wal = WalMaker(START, SEGMENT).until(START + 2 * SEGMENT, 60_000)
        leader = proposer(wal, ttid)
        await leader.elect(fleet.nodes)
        await leader.stream(wal.end)
        await wait_for_backup(fleet, ttid, wal.end)
        bucket.rename(away)
        bucket.write_text("this is no directory")
        before = wal.end
        wal.until(wal.end + 4 * SEGMENT, 60_000)
        await leader.stream(wal.end)
        assert leader.commit == wal.end, "commits go on"
        await until(lambda: sum(metric(n, "safekeeper_backup_errors_total") for n in fleet.nodes) > 5, "attempts to fail")
        await pageserver_has_everything(fleet.nodes[0], ttid, wal.end)
        for node in fleet.nodes:
            http("POST", node.timeline_url(ttid, "/checkpoint"))
            assert node.lsn(ttid, "backup_lsn") == before - before % SEGMENT
            assert len(local_segments(node, ttid)) >= 5, "what is not in the bucket stays"
        bucket.unlink()
        away.rename(bucket)
        await wait_for_backup(fleet, ttid, wal.end)
        assert check_full_segments(objects(bucket, ttid), wal) == wal.end // SEGMENT - START // SEGMENT
        await until(lambda: all(len(local_segments(node, ttid)) == 1 for node in fleet.nodes), "the WAL to leave the disks", 30)
        leader.leave()


async def test_a_store_that_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It says that it knows nothing of a new timeline, and never answers again.

    Commits go on, and the process stops when it is told to.
    """
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "k")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "s")
    asked = asyncio.Event()
    connections: list[asyncio.StreamWriter] = []

    async def hang(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connections.append(writer)
        if len(connections) > 2:
            asked.set()
            return
        request = await reader.readuntil(b"\r\n\r\n")
        if len(connections) == 1:
            assert request.startswith(b"GET /b/encryption ")
            writer.write(b"HTTP/1.1 404 Not Found\r\nConnection: close\r\nContent-Length: 0\r\n\r\n")
            writer.close()
            return
        assert b"list-type=2" in request
        empty = b"<ListBucketResult><IsTruncated>false</IsTruncated></ListBucketResult>"
        writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s" % (len(empty), empty))
        writer.close()

    store = await asyncio.start_server(hang, "127.0.0.1", 0)
    endpoint = f"http://127.0.0.1:{store.sockets[0].getsockname()[1]}"
    table = f"{{bucket_name='b', bucket_region='r', endpoint='{endpoint}'}}"
    with running_fleet(tmp_path, 1, "--remote-storage", table) as fleet:
        ttid, (node,) = new_ttid(), fleet.nodes
        wal = WalMaker(START, SEGMENT).until(START + 2 * SEGMENT, 60_000)
        leader = proposer(wal, ttid)
        await leader.elect([node])
        await leader.stream(wal.end)
        async with asyncio.timeout(20):
            await asked.wait()
        wal.until(wal.end + SEGMENT, 60_000)
        await leader.stream(wal.end)
        assert leader.commit == wal.end
        leader.leave()
        assert await asyncio.to_thread(node.stop) == 0
        node.start()
        assert node.lsn(ttid, "commit_lsn") == wal.end
    store.close()
    for writer in connections:
        writer.close()


async def test_kill_during_uploads(tmp_path: Path) -> None:
    bucket = tmp_path / "bucket"
    seed = seeds.current()
    print(f"seed {seed}")
    rng = random.Random(seed)
    with running_fleet(tmp_path, 1, *options(bucket, "--wal-backup-parallel-jobs", "3")) as fleet:
        ttid, (node,) = new_ttid(), fleet.nodes
        wal = WalMaker(START, SEGMENT)
        interrupted = 0
        for _ in range(4):
            leader = proposer(wal, ttid)
            await leader.elect([node])
            known = len(list_names(bucket, ttid))
            wal.until(wal.end + 5 * SEGMENT, 60_000)
            await leader.stream(wal.end)
            aim = known + rng.randrange(4)
            await until(lambda aim=aim: len(list_names(bucket, ttid)) >= aim, "some uploads to begin", 20)
            node.kill()
            leader.leave()
            found = check_full_segments(objects(bucket, ttid), wal)
            interrupted += found < wal.end // SEGMENT - START // SEGMENT
            node.start()
            assert node.lsn(ttid, "flush_lsn") == wal.end
        print(f"{interrupted} of 4 kills interrupted uploads")
        leader = proposer(wal, ttid)  # says again what is committed: that is not saved at once
        await leader.elect([node])
        await leader.stream(wal.end)
        await wait_for_backup(fleet, ttid, wal.end)
        assert check_full_segments(objects(bucket, ttid), wal) == wal.end // SEGMENT - START // SEGMENT
        leader.leave()


def list_names(bucket: Path, ttid: TenantTimelineId) -> list[str]:
    """Names of objects, also of those that are being written."""
    directory = bucket / str(ttid.tenant_id) / str(ttid.timeline_id)
    return [path.name for path in directory.iterdir()] if directory.is_dir() else []


async def test_only_the_timelines_used_last_stay_on_the_disk(tmp_path: Path) -> None:
    with running_fleet(tmp_path, 1, *options(tmp_path / "bucket", "--resident-timelines", "1")) as fleet:
        (older, newer), (node,) = (new_ttid(), new_ttid()), fleet.nodes
        wal = WalMaker(START, SEGMENT).until(START + SEGMENT, 60_000)
        for ttid in (older, newer):
            leader = proposer(wal, ttid)
            await leader.elect([node])
            await leader.stream(wal.end)
            leader.leave()
            await pageserver_has_everything(node, ttid, wal.end)
            await until(lambda ttid=ttid: len(local_segments(node, ttid)) == 1, "the full segment to be removed")
        await until(lambda: not local_segments(node, older), "the older timeline to be evicted", 90)
        assert local_segments(node, newer) and metric(node, "safekeeper_evicted_timelines") == 1
        assert node.digest(older, START, wal.end) == node.digest(newer, START, wal.end)
        await until(lambda: not local_segments(node, newer), "the other timeline to give way to the one that was read", 90)
        assert local_segments(node, older)


async def test_an_idle_timeline_is_evicted_and_comes_back(tmp_path: Path) -> None:
    bucket = tmp_path / "bucket"
    evicting = ("--enable-offload", "--delete-offloaded-wal", "--eviction-min-resident", "1s", "--partial-backup-timeout", "1s")
    with running_fleet(tmp_path, 1, *options(bucket, *evicting)) as fleet:
        ttid, (node,) = new_ttid(), fleet.nodes
        wal = WalMaker(START, SEGMENT).until(START + 2 * SEGMENT, 60_000)
        for round_number in range(2):
            leader = proposer(wal, ttid)
            await leader.elect([node])
            wal.records(30)
            await leader.stream(wal.end)
            digest = node.digest(ttid, START, wal.end)
            leader.leave()
            await pageserver_has_everything(node, ttid, wal.end)
            before = node.status(ttid)
            await until(lambda: not local_segments(node, ttid), "the timeline to be evicted", 40)
            assert metric(node, "safekeeper_evicted_timelines") == 1
            assert node.lsn(ttid, "flush_lsn") == wal.end and node.status(ttid)["acceptor_state"] == before["acceptor_state"]
            await until(lambda: sum(name.endswith(".partial") for name in list_names(bucket, ttid)) == 1, "old pieces to go")
            partial = [name for name in objects(bucket, ttid) if name.endswith(".partial")]
            assert len(partial) == 1 and partial[0].endswith("_sk1.partial")
            if round_number == 0:
                node.kill()
                node.start()
                assert node.lsn(ttid, "flush_lsn") == wal.end and not local_segments(node, ttid)
                assert node.digest(ttid, START, wal.end) == digest
                assert len(local_segments(node, ttid)) == 1, "brought back on demand"
        # From here on no newer partial segment may replace the one that the reset is to delete.
        node.kill()
        node.argv[node.argv.index("--partial-backup-timeout") + 1] = "1h"
        node.start()
        assert not local_segments(node, ttid)
        # a compute brings it back as well
        leader = proposer(wal, ttid)
        await leader.elect([node])
        assert leader.term_start == wal.end
        wal.until(wal.end + SEGMENT, 60_000)
        await leader.stream(wal.end)
        reader = await node.connect(ttid, "reader")
        assert await read_stream(reader, START, wal.end) == bytes(wal.data)
        reader.abort()
        removed = http("POST", node.timeline_url(ttid, "/backup_partial_reset"))
        assert partial[0] in removed
        assert not set(removed) & set(objects(bucket, ttid))
        leader.leave()


async def test_a_timeline_over_its_limit_is_refused_until_wal_left(tmp_path: Path) -> None:
    bucket = tmp_path / "bucket"
    limit = 3 * SEGMENT
    with running_fleet(tmp_path, 1, *options(bucket, "--max-timeline-disk-usage-bytes", str(limit))) as fleet:
        ttid, (node,) = new_ttid(), fleet.nodes
        wal = WalMaker(START, SEGMENT).until(START + 5 * SEGMENT, 60_000)
        leader = proposer(wal, ttid)
        await leader.elect([node])
        leader.commit = Lsn(0)
        for end in range(START + 50_000, wal.end, 50_000):
            try:
                await leader.stream(end if end in wal.record_ends else wal.last_record_end(end))
            except (NeonError, OSError):
                break  # its error is in its log: what is still unread may swallow it here
            await asyncio.sleep(0.05)  # the limit is looked at three times a second
        else:
            pytest.fail("never refused")
        said = f"WAL storage utilization exceeds configured limit of {limit} bytes: current disk usage: "
        assert said in node.log.read_text()
        leader.leave()
        end = node.lsn(ttid, "flush_lsn")
        assert metric(node, "safekeeper_wal_storage_limit_errors") >= 1
        await wait_for_backup(fleet, ttid, node.lsn(ttid, "commit_lsn"))
        await pageserver_has_everything(node, ttid, end)
        leader = proposer(wal, ttid)

        async def elected() -> bool:
            leader.leave()
            await leader.elect([node])
            return True

        await eventually(elected, "WAL to be accepted again", 20, interval=0.1, errors=(NeonError, OSError))
        assert leader.term_start == end
        await leader.stream(wal.last_record_end(end + SEGMENT // 2))
        leader.leave()


async def test_deleting_a_timeline_deletes_its_objects_unless_only_local(tmp_path: Path) -> None:
    bucket = tmp_path / "bucket"
    with running_fleet(tmp_path, 1, *options(bucket, "--partial-backup-timeout", "500ms")) as fleet:
        (node,) = fleet.nodes
        ttids = [new_ttid() for _ in range(4)]
        for ttid in ttids:
            wal = WalMaker(START, SEGMENT).until(START + 2 * SEGMENT, 60_000)
            leader = proposer(wal, ttid)
            await leader.elect([node])
            await leader.stream(wal.end)
            leader.leave()
        await until(lambda: all(len(objects(bucket, ttid)) == 3 for ttid in ttids), "everything to be in the bucket", 30)
        assert http("DELETE", node.timeline_url(ttids[0]) + "?only_local=true") == {"dir_existed": True}
        assert http("DELETE", node.timeline_url(ttids[1])) == {"dir_existed": True}
        assert http("DELETE", node.timeline_url(ttids[0])) == {"dir_existed": False}
        await until(lambda: not objects(bucket, ttids[1]), "its objects to be deleted")
        # a bucket that is down delays it, also over a restart
        away = tmp_path / "away"
        bucket.rename(away)
        bucket.write_text("this is no directory")
        tenant = node.url(f"/v1/tenant/{ttids[2].tenant_id}")
        assert http("DELETE", tenant) == {str(ttids[2].timeline_id): {"dir_existed": True}}
        node.kill()
        bucket.unlink()
        away.rename(bucket)
        node.start()
        await until(lambda: not objects(bucket, ttids[2]), "the restarted process to delete them")
        await until(lambda: not list((node.directory / "deleting").iterdir()), "the work to be forgotten")
        # who only clears a broken copy does not delete what the members share
        control = node.directory / str(ttids[3].tenant_id) / str(ttids[3].timeline_id) / "safekeeper.control"
        node.kill()
        control.write_bytes(b"broken")
        node.start()
        assert http("DELETE", node.timeline_url(ttids[3])) == {"dir_existed": True}
        assert not list((node.directory / "deleting").iterdir())
        assert len(objects(bucket, ttids[0])) == 3 and len(objects(bucket, ttids[3])) == 3
        with pytest.raises(urllib.error.HTTPError):
            node.status(ttids[2])
