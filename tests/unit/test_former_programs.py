"""Programs written against release 0.1.0 observe the same under the working tree as under that release.

The file is also the script that runs them, so it imports the project only inside of functions.
"""

import asyncio
import json
import os
import runpy
import struct
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

# By its path, because this file also runs in a release's tree, whose package tests lacks that module.
_SUPPORT = runpy.run_path(str(Path(__file__).with_name("source_support.py")))
ids, old = _SUPPORT["ids"], _SUPPORT["old"]

START = 0x0100_0028
PROGRAMS = {}


def program(function):
    """A program gets an empty directory, and yields what it observes."""
    PROGRAMS[function.__name__] = function
    return function


def environment(remote=None):
    threads, cache = ThreadPoolExecutor(2), old("pageserver.layers.block_cache").BlockCache(1 << 20)
    return old("pageserver.layers.layer").LayerEnvironment(cache, threads, threads, remote, False)


def new_timeline(directory=None, remote=None, generation=3, disk_consistent_lsn=0):
    module, (shard, timeline_id) = old("pageserver.timeline"), ids()
    reconstructor = old("pageserver.reconstruct").Reconstructor(None, old("pageserver.native_records").apply)
    resources = module.TimelineResources(environment(remote), reconstructor, directory, generation)
    return module.Timeline(
        tenant_shard_id=shard,
        timeline_id=timeline_id,
        pg_version=15,
        initdb_lsn=START,
        disk_consistent_lsn=disk_consistent_lsn,
        resources=resources,
    )


def u64(*values):
    return np.array(values, np.uint64)


@program
async def pure_functions(_):
    slru, records = old("pageserver.slru"), old("pageserver.native_records")
    yield (
        [slru.clog_page_precedes(*pair) for pair in ((1, 2), (2, 1), (131071, 3))],
        slru.clog_segments_before({0, 1, 4095}, 40),
    )
    records.apply_to_clog(page := bytearray(b"\xff" * 4), [1, 32768 + 6], 2)
    yield page
    yield old("wal.framing").page_magic(14), [old("wal.interpret_metadata").copies_database(4, info) for info in (0, 0x10)]
    yield [old("wal.xact").drops_relations(info, struct.pack("<qI", 0, bits)) for info in (0, 0x80) for bits in (2, 4)]
    options = old("protocols.interpreted_options")
    shard = SimpleNamespace(count=4, number=1, stripe_size=2048)
    yield [options.format_protocol(options.InterpretedProtocol("protobuf", level, shard)) for level in (None, 1)]
    messages = old("protocols.safekeeper_messages")
    framed = memoryview(b"??" + old("protocols.pgwire").copy_data(messages.AppendRequest(1, 2, 8, 11, 5, 4, b"wal").pack()))
    append = messages.framed_append(framed, 2, len(framed))
    yield append.term, append.end_lsn, append.truncate_lsn, bytes(append.wal_data)
    yield messages.framed_append(framed, 2, len(framed) - 1), messages.framed_append(framed, 1, len(framed))
    access = old("safekeeper.http_access")
    yield access.needs("HEAD", "/v1/debug_dump") is access.Needs.SAFEKEEPER, access.needs("GET", "/nothing")
    state = old("pageserver.checkpoint_state").CheckpointState(struct.pack("<24xQ56x", 3))
    state.saw_multixact(7, 20, 3, 5000)
    yield state.next_multi, state.next_multi_offset, state.next_xid > 5000


@program
async def leases_and_cache(_):
    leases = old("pageserver.leases").LsnLeases()
    yield [leases.grant(lsn, cutoff_lsn=100, now_ms=0, length_ms=ms) for lsn, ms in ((99, 5), (8192, 9), (8192, 2), (200, 3))]
    yield leases.held(2), leases.held(3)
    cache = old("pageserver.layers.block_cache").BlockCache(capacity_bytes=10)
    for number in range(3):
        cache.put((1, 0, number), block=number, size=4)
    yield cache.get((1, 0, 0)), cache.get((1, 0, 2)), cache.used_bytes, cache.capacity_bytes, cache.hits


@program
async def compute_files(directory):
    datadir, conf, path = old("compute.datadir"), old("compute.postgres_conf"), directory / "pgdata"
    for _ in range(2):
        path.mkdir()
        yield datadir.retire_directory(path).name
    yield datadir.retire_directory(path), [trash.name for trash in datadir.old_trash(path)]
    (directory / "pg15").mkdir()
    (directory / "pg15/neon.so").touch()
    os.environ["NEON_LIB_DIR"], libraries = str(directory), os.environ.get("NEON_LIB_DIR", "")
    yield old("compute.postgres_process").library_path(15).relative_to(directory)
    os.environ["NEON_LIB_DIR"] = libraries
    given = {"tenant_id": "11" * 16, "timeline_id": "22" * 16, "mode": "Primary", "cluster": {"settings": []}}
    given |= {"pageserver_connstring": "postgresql://no_user@ps:6400", "safekeeper_connstrings": ["sk1:5454"]}
    spec = old("compute.spec").parse_config({"spec": given}).spec
    yield conf.make_pg_hba(), old("compute.proposer_child").config_of(spec, 150020)
    yield conf.make_postgres_settings(spec, library=directory, pgdata=path, connstr_port=55433).port
    yield conf.PostgresSettings("text", 1, "/run").socket_directory
    yield datadir.DataDirectory(path, 1, 2, 3, 15, 4, 5).pushed_pages
    yield old("compute.first_checkpoint").FirstCheckpoint(8, None, {}).checkpoint_lsn
    yield old("compute.node").ComputeOptions(path, "postgres", None, "id", "role", ("true",)).privileged_role


@program
async def fields(directory):
    config = old("compute.walproposer_config").WalProposerConfig(*range(11), 0.5, 4096)
    yield config.lazy_s, config.ring_bytes
    yield old("consensus.proposer").Member(*range(14)).term
    yield old("pageserver.index_part").IndexPart(*range(7), {}, None, {"a": 1}).extra
    settings = old("pageserver.settings").Settings(directory, *range(1, 21))
    yield settings.node_id, settings.remote_storage, settings.page_cache_bytes, settings.tenant_config
    sender = old("safekeeper.connections").WalSenderState(*range(5), news_s=0.5)
    sender.news_s *= 4
    yield sender.news_s, old("safekeeper.connections").WalReceiverState(1, 2, retime=3).retime
    stats = old("simulation.stats").Stats(*range(22))
    yield stats.unruly_commits, stats.short_ways, stats.crashes, stats.torn
    yield old("simulation.campaign").Outcome(5).schedules, old("simulation.campaign").run_schedules([]).schedules
    yield old("simulation.world").Kinds(*range(7)).removal_horizon
    yield old("simulation.disk").PowerLost(power=False).power
    platters = old("simulation.platters")
    (weather := platters.DiskWeather(None, full=True)).calm()
    yield old("simulation.disk").SimulatedDisk(platters=platters.Platters(), weather=weather, later=print).weather.full


@program
async def layer_files(directory):
    (shard, timeline_id), layout, names = ids(), old("pageserver.remote_layout"), old("pageserver.layers.names").LayerName
    memory = old("pageserver.layers.in_memory").InMemoryLayer(START, 2.5)
    memory.append(old("pageserver.values").ValueBatch.build([(0, 1, START, 0, b"one"), (0, 2, START, 0, b"two!")]))
    memory.freeze(START + 8)
    *_, position, length = memory.sorted_rows()
    yield memory.opened_at, bytes(memory.slice_at(int(position[1]), int(length[1])))
    written = [old("pageserver.layers.delta").write_level0(memory, directory, 3, shard, timeline_id, sync=False)]
    images = old("pageserver.layers.image").ImageLayerWriter(directory, names.image(0, 9, START), 3, shard, timeline_id)
    images.add(u64(0, 0), u64(1, 2), [b"first", b"second"])
    written.append((images.name, images.finish()))
    rows = old("pageserver.layers.format").LayerWriter(directory, names.delta(0, 9, START, START + 8), 3, shard, timeline_id)
    lengths = np.array([1, 2], np.uint32)
    rows.add(u64(0, 0), u64(1, 2), u64(START, START), np.zeros(2, np.uint8), np.arange(2), [b"a", b"bc"], lengths)
    written.append((rows.name, rows.finish()))
    shared, reader, layers = environment(), old("pageserver.layers.reader").LayerFile, []
    for name, size in written:
        layer = old("pageserver.layers.layer").Layer(shared, directory, shard, timeline_id, name, 3, size, resident=True)
        hits = await layer.find(u64(0, 0), u64(1, 2), u64(0, 0), u64(START + 1, START + 1))
        yield layer.generation, layer.remote_key, [bytes(value) for value in await layer.fetch(hits.position, hits.length)]
        file = reader.open(layer.path, name, timeline_id, shared.cache)
        again = reader(os.open(layer.path, os.O_RDONLY), layer.path, name, file._directory, file.rows, shared.cache)
        yield [bytes(value) for value in await again.fetch(hits.position, hits.length, shared.threads)]
        layers.append(layer)
    yield sorted(map(str, old("pageserver.layers.layer_map").LayerMap(layers).view.layers))
    yield old("pageserver.layers.format").pack_header(images.name, shard, timeline_id)[12:-4]  # without version and checksum
    yield layout.index_key(shard, timeline_id, 3), layout.layer_key(shard, timeline_id, images.name, 3)
    yield old("pageserver.bootstrap").initdb_archive_key(shard.tenant_id, timeline_id)
    await old("pageserver.tenant").remove_directory_durably(directory)
    yield directory.exists()


@program
async def timeline_and_uploads(directory):
    remote, find_index = (
        old("ground.remote_storage").LocalFsStorage(directory / "remote"),
        old("pageserver.index_part").find_index,
    )
    (local := directory / "tenant/timelines/one").mkdir(parents=True)
    timeline = new_timeline(local, remote)
    timeline.attach_uploads(uploading=True, may_delete=True)
    timeline.start()
    timeline.ingest(old("pageserver.values").ValueBatch.build([(1 << 60, 5, START, 0, b"value")]), START, 0)
    timeline.housekeeping()
    await timeline.freeze_and_flush()
    await timeline.wait_uploaded(START, timeout_s=60)
    yield timeline.remote_consistent_lsn, timeline.remote_consistent_lsn_visible, len(timeline.historic_view().layers)
    yield [column.tolist() for column in await timeline.keys_in_range((0, 0), (1 << 62, 0), START)]
    yield {layer.name.is_image for layer in await timeline.create_image_layers()}
    await timeline.upload_index_now()
    calls = []
    timeline.ingested_by(lambda: calls.append("wait"), lambda timeout_s: asyncio.to_thread(calls.append, timeout_s))
    yield await timeline.latest_lsn(7), calls
    await timeline.shutdown(flush=False)
    timeline.remove_local_files()
    index, generation = await find_index(remote, *ids(), 9)
    yield local.exists(), generation, index.disk_consistent_lsn, await find_index(remote, *ids(), 2)
    local.mkdir()
    again = new_timeline(local, remote, 4, index.disk_consistent_lsn)
    again.load_index(index)
    yield bytes(await again.get(1 << 60, 5, START)), again.remote_consistent_lsn

    uploaded, key = [], old("pageserver.remote_layout").index_key(*ids(), 5)
    queue = old("pageserver.upload").UploadQueue(remote, key, uploaded.append, name="queue")
    await remote.put("doomed", b"")
    queue.start()
    queue.upload_index(index)
    queue.delete(["doomed"])
    await queue.wait_done(60)
    await queue.stop()
    yield uploaded == [index], await remote.list_keys("doomed"), await remote.list_keys(key)


@program
async def ingest(_):
    keys, records, relations = old("pageserver.keys"), old("pageserver.ingest_records"), old("pageserver.relations")
    timeline, rows, tag = new_timeline(), old("pageserver.ingest_rows").RowBuilder(b""), keys.RelTag(1663, 5, 77, 0)
    rows.put_image(keys.DB_DIRECTORY, START, relations.encode_databases({}))
    rows.put_image(keys.TWOPHASE_DIRECTORY, START, old("pageserver.ingest_tip").encode_prepared((), 15))
    rows.put_image(keys.CHECKPOINT, START, struct.pack("<24xQ56x", 1024))
    for kind in (keys.CLOG, keys.MULTIXACT_OFFSETS, keys.MULTIXACT_MEMBERS):
        rows.put_image(keys.slru_directory(kind), START, old("pageserver.slru").encode_segments({0}))
        rows.put_image(keys.slru_segment_size(kind, 0), START, struct.pack("<I", 2))
        for block in (0, 1):
            rows.put_image(keys.slru_block(kind, 0, block), START, bytes(8192))
    timeline.ingest(rows.finish(), START, 0)
    tip, lsn = old("pageserver.ingest_tip").TipState(timeline), START + 64
    await tip.load()
    await tip.clog.prefetch([1])
    yield list(tip.clog._pages)
    refs = np.array(
        [(1663, 5, 78, 0), (1663, 5, 77, 1), (1663, 5, 78, 0)], {"names": tag._fields, "formats": ["u4"] * 3 + ["u1"]}
    )
    grouped = old("pageserver.ingest_blocks").group_refs(tip, refs)
    yield grouped.tags, grouped.group.tolist(), grouped.ours.tolist()

    def record(rmid, info, main):
        return old("wal.raw_record").Record(lsn, 9, rmid, info, main, bytes(32), 15)

    create, database = record(2, 0x10, struct.pack("<IIIi", *tag)), record(4, 0x10, struct.pack("<II", 6, 1663))
    drop = record(1, 0x80, struct.pack("<qIiIII", 11, 4, 1, *tag[:3]))
    for one in (create, database, drop, record(1, 0, bytes(8))):
        yield records.is_barrier(one), records.created_relation(one), records.relations_needed(one, 15)
    await tip.prefetch(records.relations_needed(drop, 15))
    records.handle(tip, create)
    await old("pageserver.ingest_database").handle_database(tip, timeline, database)
    parsed = old("pageserver.ingest_xact").put_xact(tip, drop.info, 9, drop.main, drop.raw, lsn)
    yield parsed.relations, tip.size_of(tag), sorted(tip.known_relations(1663, 5)), tip.known_relations(1663, 6), tip.databases
    tip.set_size(tag, 1, lsn)
    tip.rows.put_image(keys.relation_block(tag, 0), lsn, b"p" * 8192)
    timeline.ingest(tip.rows.finish(), lsn, 0)
    tip.publish()
    yield (
        bytes(await timeline.get(*keys.slru_page(keys.CLOG, 0), lsn))[:4],
        await relations.Relations.of(timeline).size(tag, lsn),
    )
    stream = old("protocols.pagestream")
    requests = [
        stream.Request(stream.NBLOCKS, lsn, lsn, tuple(tag), 1),
        stream.Request(stream.GET_PAGE, lsn, lsn, (*tag, 0), 2),
    ]
    answers = await old("pageserver.page_requests").PageRequests(timeline, stream.V3, 1).answer(requests)
    yield [(len(answer), bytes(answer[:60])) for answer in answers]


@program
async def remote_wal(directory):
    (shard, timeline_id), size = ids(), 1 << 20
    remote = old("ground.remote_storage").LocalFsStorage(directory)
    wal = old("safekeeper.remote_wal").RemoteWal(remote, old("ground.ids").TenantTimelineId(shard.tenant_id, timeline_id))
    await remote.put(wal.segment_key(1, size), bytes(size))
    yield await wal.has_segment(1, size), await wal.has_segment(2, size)


async def observe(name):
    with tempfile.TemporaryDirectory() as scratch:
        (directory := Path(scratch, "work")).mkdir()
        return [repr(seen) async for seen in PROGRAMS[name](directory)]


def values_of(wanted):
    """Of those among the constants that exist."""
    found = {}
    for path, name in wanted:
        if (
            Path("neon_services", *path.split(".")).with_suffix(".py").exists()
            or Path("neon_services/compat/tables.py").exists()
        ):
            value = getattr(old(path), name, None)
            if isinstance(value, int | float | str | tuple | dict | set):
                found[f"{path}.{name}"] = repr(sorted(value) if isinstance(value, set) else value)
    return found


def under(release, *arguments):
    """What this script prints with the code of a release, or of the working tree."""
    from tests.releases import RELEASES, REPOSITORY, debians_python, released_tree

    tree = released_tree(RELEASES[release]) if release else REPOSITORY
    variables = os.environ | {"PYTHONPATH": str(tree)}
    source, seen = json.loads(subprocess.check_output([debians_python(), "-P", __file__, *arguments], cwd=tree, env=variables))
    assert Path(source).parents[1] == tree
    return seen


@pytest.fixture(scope="module")
def observations():
    return under("0.1.0"), under(None)


@pytest.mark.long
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_observes_the_same(observations, name):
    released, today = observations
    assert today[name] == released[name] != []


@pytest.mark.long
def test_constants_have_the_value_of_the_last_release_that_had_them():
    from neon_services.compat.tables import NAMES

    entries = [(path[1:], entry) for path, sources in NAMES.items() for entry in " ".join(sources.values()).split()]
    # The tables of routes' scopes grow with each release. Another test compares each released route's scope.
    entries = [(path, entry) for path, entry in entries if entry.partition("=")[0] != "NEEDS"]
    wanted = json.dumps([(path, name) for path, entry in entries if (name := entry.partition("=")[0]).isupper()])
    released = under("0.1.0", wanted) | under("0.2.0", wanted) | under("0.3.0", wanted)
    assert len(released) > 50
    assert under(None, wanted) == released


if __name__ == "__main__":
    result = values_of(json.loads(sys.argv[1])) if sys.argv[1:] else {name: asyncio.run(observe(name)) for name in PROGRAMS}
    print(json.dumps([import_module("neon_services").__file__, result]))
