"""Calls of earlier releases that need compiled code, a server or a stand-in, which test_former_programs.py has not."""

import asyncio
import dataclasses
import struct
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock, patch

import psycopg
import pytest

from neon_services.ground.auth import Scope
from neon_services.ground.errors import NeonError
from neon_services.protocols import pgwire
from neon_services.protocols.safekeeper_messages import AppendRequest, parse_append_response
from tests.unit.pageserver.ingest.wal_builder import START as INGEST_START
from tests.unit.pageserver.ingest.wal_builder import empty_timeline
from tests.unit.safekeeper.streams.support import SEGMENT, START, Node
from tests.unit.safekeeper.walmaker import WalMaker
from tests.unit.source_support import ids, old
from tests.unit.wal.stock_postgres import PORT, stock_postgres
from tests.unit.walproposer.proposer_harness import ProposerHarness, run


def test_append_lane_takes_appends_and_the_acceptor_hands_on_feedback(tmp_path):
    node, wal = Node(tmp_path / "node").open_lane(), WalMaker(START, SEGMENT).records(3, 200)
    lane = old("safekeeper.append_lane").AppendLane(node.acceptor, node.store, node.connection, tell_s=lambda: 0.25)
    message = bytearray(pgwire.copy_data(AppendRequest(0, 1, START, wal.end, START, START, bytes(wal.data)).pack()))
    taken, answer = lane.take(memoryview(message), len(message))
    assert (taken, parse_append_response(answer[5:]).flush_lsn, lane.c.notify_ns) == (len(message), wal.end, 250_000_000)
    lane.shut()
    assert not lane.base.granted
    assert node.acceptor.feedback_response(node.connection, "feedback").pageserver_feedback == "feedback"
    assert node.acceptor.feedback_response(dataclasses.replace(node.connection), "feedback") is None


def test_walproposer_sends_a_whole_message_and_lends_its_timers():
    async def scenario():
        links, harness = old("compute.walproposer_safekeeper"), await ProposerHarness().connect()
        proposer, link, begin = harness.proposer, harness.proposer.links[0], harness.ring.end
        assert link.due_now(begin) and not link.due_now(begin + 8)
        harness.wal = b"eight by"
        link.send_append(links.append_message(harness.core.append_header(0, begin + 8), (memoryview(harness.wal),), 8))
        assert harness.member_has(0) == begin + 8 and not link.due_now(begin + 8)
        link.feeding = True
        await link.feed()
        assert not link.feeding
        proposer.lanes_worked(12.5, told_postgres=True)
        with patch.object(proposer, "pump") as pump:
            proposer.take_over_timers(gathered=True, lazy=False, broadcast=True)
        assert pump.call_count == 3 and proposer.lend_timers()[2] == 12.5
        times = {"gather_s": 1, "lazy_s": 1, "lazy_bytes": 1, "broadcast_s": 2, "reserve_bytes": 1}
        lanes = old("compute.walproposer_lanes").ProposerLanes(proposer, harness.loop, **times)
        assert lanes.c.broadcast_ns == 2e9
        lanes.close()
        await harness.close()

    run(scenario())


async def test_a_proposer_is_started_by_its_command(tmp_path):
    module = old("compute.proposer_child")
    child = module.ProposerChild(print)
    await child.start([sys.executable, "-S", "-c", "import sys; sys.exit(len(sys.argv))"], tmp_path, {})
    assert await child.ended == 3
    with pytest.raises(module.ProposerFailed):
        await child.ready()


async def test_compute_runs_without_a_proposer_program():
    main = old("compute.main")
    arguments = main.build_parser().parse_args(["--pgdata", "data", "--connstr", "", "--compute-id", "one"])
    with pytest.raises(NeonError, match="a configuration file is needed"):
        await main.run(arguments)


async def test_a_short_first_pause_shortens_the_wait_for_a_basebackup():
    client, (shard, timeline_id) = old("compute.pageserver_client"), ids()
    ttid = old("ground.ids").TenantTimelineId(shard.tenant_id, timeline_id)
    with patch.object(client, "_fetch_once", side_effect=OSError("away")), pytest.raises(NeonError, match="away"):
        await asyncio.wait_for(client.fetch_basebackup(Mock(), ttid, 8, None, first_pause_s=0), 10)


async def test_restore_closes_the_loader_that_it_was_given():
    schema, loader = old("compute.copying.schema"), AsyncMock()
    with patch.object(schema.Restore, "hand_over") as hand_over:
        await schema.Restore(SimpleNamespace(entries=[]), Mock(), Mock(), loader).hand_over()
    assert loader.close.await_count == hand_over.await_count == 1


async def test_watch_activity_runs_the_watch():
    with patch.object(old("compute.activity").ActivityWatch, "run") as watch:
        await old("compute.activity").watch_activity(Mock(), "/run", 5)
    watch.assert_awaited_once_with("/run", 5)


@pytest.mark.long
@pytest.mark.postgres
async def test_deletions_in_postgres_and_the_import_of_its_directory():
    deltas, operation = old("compute.apply_deltas"), old("compute.spec_schema").DeltaOperation
    with stock_postgres() as server:
        server.initdb()
        server.start()
        conninfo = f"host={server.base} port={PORT} user=postgres dbname=postgres"
        async with await psycopg.AsyncConnection.connect(conninfo, autocommit=True) as session:
            await session.execute("CREATE ROLE gone; CREATE TABLE kept (); ALTER TABLE kept OWNER TO gone")
            await session.execute("CREATE DATABASE doomed")
            operations = (
                operation("delete_db", "doomed"),
                operation("delete_role", "gone"),
                operation("delete_role", "absent"),
            )
            await deltas.change_databases(session, operations)
            await deltas.delete_roles(session, operations, {"postgres": conninfo})
            left = "SELECT tableowner, to_regrole('gone'), (SELECT count(*) FROM pg_database) FROM pg_tables"
            left += " WHERE tablename = 'kept'"
            assert await (await session.execute(left)).fetchall() == [("postgres", None, 3)]
        server.stop()
        content = (server.data / "global/pg_control").read_bytes()
        control = old("wal.control_data").ControlFile.parse(content)
        timeline, lsn = old("pageserver.timeline").in_memory_timeline(15, control.checkpoint_lsn), control.checkpoint_lsn + 8
        importing = old("pageserver.import_datadir").import_data_directory
        await importing(timeline, server.data, lsn, content, control.checkpoint.to_bytes())
        assert timeline.last_record_lsn == lsn and len(await timeline.relations.databases(lsn)) == 4


async def test_a_prepared_transaction_advances_its_origin():
    tip, lsn = old("pageserver.ingest_tip").TipState(empty_timeline()), INGEST_START + 64
    await tip.load()
    record = old("wal.raw_record").Record(lsn, 9, 1, 0x10, b"", bytes(24) + struct.pack("<BHBB", 253, 4, 255, 0), 15)
    with patch.object(tip, "put_replication_origin") as put:
        old("pageserver.ingest.xact").follow_prepared_origin(tip, record, SimpleNamespace(data=struct.pack("<56xQ8x", 4096)))
    put.assert_called_once_with(4, 4096, lsn)


async def test_the_checkpoint_handler_flushes():
    api = old("pageserver.http_api").ManagementApi(Mock(), Mock(), 1, 15)
    api._timeline = AsyncMock(return_value=(timeline := AsyncMock()))
    assert (await api.checkpoint(SimpleNamespace(query={}))).status == 200
    timeline.freeze_and_flush.assert_awaited_once()


def test_tokens_and_scopes():
    control_plane, access = old("pageserver.upcalls").ControlPlane, old("safekeeper.pg_access").PgAccess
    made = (control_plane("url"), control_plane("url", None), control_plane("url", "a"), control_plane("url", token="b"))
    assert [one._token.read() for one in made] == [None, None, "a", "b"]
    made = (access(None), access(None, tenant_only=True), access(None, tenant_only=False))
    assert [Scope.SAFEKEEPER_DATA in one._allowed for one in made] == [False, False, True]
    assert old("safekeeper.http_access").HttpAccess(Mock())._scope is Scope.SAFEKEEPER_DATA


async def test_broker_loops_run_until_cancelled_and_the_server_tells_of_an_ended_task():
    began, loops = asyncio.Queue(), old("safekeeper.broker_loops").BrokerLoops(Mock(periodic_broker_push=False), Mock(), Mock())

    async def again(*_):
        began.put_nowait(asyncio.current_task())
        await asyncio.Event().wait()

    loops._again = again
    running = asyncio.create_task(loops.run())
    server = SimpleNamespace(_tasks=[await began.get(), await began.get()])
    running.cancel()
    with pytest.raises(NeonError, match="broker task ended"):
        await old("safekeeper.server").SafekeeperServer.wait(server)
    await asyncio.wait([running])
    assert all(task.cancelled() for task in server._tasks)


def test_keep_passwords_calls_off_deletions():
    model = old("control_plane.state.model")
    branch = model.Branch("main", "timeline", 0, 0, roles={"app": Mock()})
    branch.note(model.CatalogChange(kind="delete_role", name="app"))
    old("control_plane.api.branches").keep_passwords(branch)
    assert [(change.kind, change.name) for change in branch.catalog_changes.values()] == [("role", "app")]


async def test_the_branch_handlers_restore():
    handlers = old("control_plane.api.branches").BranchHandlers(Mock(), Mock())
    with patch.object(old("control_plane.api.restore").RestoreHandlers, "restore", return_value="answer"):
        assert await handlers.restore(Mock()) == "answer"


def test_fields_of_releases_0_2_and_0_3():
    settings = old("pageserver.settings").Settings(Path("work"), *range(1, 27))
    assert (settings.config_dir, settings.node_id, settings.tenant_config, settings.ignored) == (Path("work"), 1, 25, 26)
    environment = old("pageserver.layers.layer").LayerEnvironment(*range(19))
    assert (environment.rewriters, environment.request_bytes, environment.retired) == (3, 14, 18)
    assert old("control_plane.nodes.probes").Probed(*range(7)).expected == 5
    newer = ("membership_has_oid", "has_transaction_timeout", "origins_setting")
    for major in old("ground.postgres_majors").MAJORS.values():
        assert type(major)(**{name: value for name, value in dataclasses.asdict(major).items() if name not in newer}) == major
