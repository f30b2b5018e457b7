"""Usage is counted once, whichever control plane polls and saves it."""

import random
import time

import msgspec
import pytest

from neon_services.control_plane.nodes.client import NodeClient, NodeError, Tokens
from neon_services.control_plane.reconcile.usage_ledger import KEY, UsageLedger
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import Branch, ComputeHost, Pageserver, Project, Timeline
from neon_services.control_plane.state.usage import ProjectUsage
from neon_services.ground.remote_storage import LocalFsStorage
from neon_services.protocols.usage import Counters, Disk, HostUsage, Meter, PageserverUsage, TimelineUsage


class Nodes(NodeClient):
    def __init__(self):
        super().__init__(Tokens())
        self.used, self.down, self.measured = 5, False, 0

    async def call(self, scope, method, url, body=None, **_):
        if self.down:
            raise NodeError("no answer")
        if body is None:
            meter = Meter("p", "br", Counters(cpu_s=self.used), time.time())
            return msgspec.to_builtins(HostUsage({"a" * 16: meter}, Disk(1, 2)))
        self.measured += len(body["measure"])
        sizes = TimelineUsage(100, 100, 100, 100 + self.used, 7, *((8192, 100 + self.used) if body["measure"] else ()))
        return msgspec.to_builtins(PageserverUsage({"tenant": {"t": sizes}}, Disk(1, 2), None))


@pytest.fixture
async def log(tmp_path):
    def fill(state):
        state.pageservers[1], state.compute_hosts["c"] = Pageserver("ps", 1, "ps", 2), ComputeHost("http://c", [15])
        state.projects["p"] = project = Project("p", "tenant", 15, 1, 1, 1)
        project.branches["br"], project.timelines["t"] = Branch("main", "t", 1, 1), Timeline([1], ready=True)

    log = ControlLog(LocalFsStorage(tmp_path), writer="test")
    await log.decide("begin", fill)
    return log


@pytest.mark.parametrize("seed", range(3))
async def test_restarts_and_overwritten_saves_do_not_change_the_totals(log, seed):
    rng, nodes, ledgers, versions = random.Random(seed), Nodes(), [UsageLedger(), UsageLedger()], [b"corrupt"]
    for _ in range(60):
        number, nodes.used = rng.randrange(2), nodes.used + rng.randrange(5)
        if rng.random() < 0.2:
            await log.storage.put(KEY, rng.choice(versions))
        if rng.random() < 0.2:
            ledgers[number] = UsageLedger()
            await ledgers[number].load(log.storage)
        await ledgers[number].poll(log.state, nodes)
        if rng.random() < 0.5:
            await ledgers[number].save(log)
            versions.append(await log.storage.get(KEY))
        usage = ledgers[number].of("p")
        assert usage.total == usage.branches["br"] == Counters(cpu_s=nodes.used, written_bytes=nodes.used)
    assert log.number == 1


async def test_a_restore_moves_no_writes_and_an_upgrade_adds_none(log):
    def upgrade(state):
        state.projects["p"].timelines["t"] = Timeline([1], ready=True, ancestor="old", first_lsn="0/66")

    def restore(state):
        state.projects["p"].branches = {"br": Branch("main", "new", 1, 1), "kept": Branch("kept", "t", 1, 1)}

    ledger = UsageLedger()
    ledger.of("p").total = Counters(cpu_s=1)
    await ledger.save(log)
    for change in (upgrade, restore):
        await log.decide("change", change)
        await ledger.poll(log.state, Nodes())
    await ledger.save(log)
    assert {name: used.written_bytes for name, used in ledger.of("p").branches.items()} == {"br": 3, "kept": 0}


async def test_an_idle_project_is_measured_and_saved_once_and_known_without_its_nodes(log, tmp_path):
    nodes, files = Nodes(), set()
    for nodes.down in (False, False, True):
        ledger = UsageLedger()
        await ledger.load(log.storage)
        await ledger.poll(log.state, nodes)
        await ledger.save(log)
        files.add((tmp_path / KEY).stat().st_mtime_ns)
        assert (ledger.of("p").total.cpu_s, ledger.of("p").timelines["t"].logical_bytes) == (5, 8192)
    assert len(files) == nodes.measured == 1


async def test_a_deleted_branch_stays_in_the_total_once(log):
    nodes, ledger = Nodes(), UsageLedger()
    await ledger.poll(log.state, nodes)
    await log.decide("delete", lambda state: state.project("p").branches.clear())
    await ledger.save(log)
    await ledger.poll(log.state, nodes)
    assert (ledger.of("p").total, ledger.of("p").branches) == (Counters(cpu_s=5, written_bytes=5), {})


async def test_byte_hours_follow_the_stored_size(log):
    usage = ProjectUsage()
    for hour, stored in ((1, 100), (3, 10)):
        usage.set_sizes("t", TimelineUsage(1, 1, 1, 1, stored))
        usage.settle(log.state.project("p"), hour * 3600)
    assert usage.byte_hours_at(6 * 3600) == 230
