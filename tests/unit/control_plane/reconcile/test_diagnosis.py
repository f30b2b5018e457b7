"""Which problems block clients, and where lost objects show. tests/health has the real failures."""

import asyncio
import time
from types import SimpleNamespace
from urllib.parse import urlsplit

import msgspec
import pytest

from neon_services.admin.backup.reports import write_backups
from neon_services.control_plane.nodes.client import NodeClient, NodeError, Tokens
from neon_services.control_plane.nodes.heartbeats import NodeWatch
from neon_services.control_plane.reconcile.backup_watch import BackupWatch
from neon_services.control_plane.reconcile.diagnosis import Diagnosis
from neon_services.control_plane.reconcile.secondaries import Secondaries
from neon_services.control_plane.reconcile.usage_ledger import UsageLedger
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.log_repair import LogRepair
from neon_services.control_plane.state.model import Branch, ComputeHost, Endpoint, Pageserver, Project, Safekeeper, Timeline
from neon_services.ground.remote_storage import LocalFsStorage
from neon_services.protocols.backup_reports import BackupReport, BranchReport
from neon_services.protocols.health import Cause, Problem
from neon_services.protocols.usage import Disk, PageserverUsage, TimelineUsage
from tests.harness.waiting import eventually


class Nodes(NodeClient):
    """``answers`` is by host and the last part of the path."""

    def __init__(self):
        super().__init__(Tokens())
        self.down, self.answers, self.asked = set(), {}, []

    async def call(self, scope, method, url, body=None, **_):
        host, what = urlsplit(url).hostname, url.partition("?")[0].rpartition("/")[2]
        self.asked.append((host, what, body))
        usual = {
            "status": {"id": int(host[2:]) if host[2:] else host},
            "problems": {},
            "timeline": [{"tenant_id": "tenant", "timeline_id": "t"}],
            "location_config": {"tenant_shards": [["tenant", {"mode": "AttachedSingle"}]] if host == "ps1" else []},
        }
        if host in self.down or (answer := self.answers.get((host, what), usual.get(what))) is None:
            raise NodeError("no answer")
        if isinstance(answer, NodeError):
            raise answer
        return answer


@pytest.fixture
async def cluster(tmp_path):
    def fill(state):
        state.safekeepers.update({i: Safekeeper(f"sk{i}", 1, 2) for i in (1, 2, 3, 4)})
        state.pageservers.update({i: Pageserver(f"ps{i}", 1, f"ps{i}", 2) for i in (1, 2)})
        state.compute_hosts.update({name: ComputeHost(f"http://{name}", [15]) for name in "ab"})
        state.projects["p"] = project = Project("p", "tenant", 15, 1, 1, 1, secondary=2)
        project.branches["br"], project.timelines["t"] = Branch("main", "t", 1, 1), Timeline([1, 2, 3], ready=True)
        project.endpoints["e"] = Endpoint("br", "a", 1, 1)

    log, nodes, usage = ControlLog(LocalFsStorage(tmp_path), writer="test"), Nodes(), UsageLedger()
    await log.decide("begin", fill)
    watch = NodeWatch(nodes, patience_s=10)
    diagnosis = Diagnosis(log, nodes, watch, usage, LogRepair(log), dict)

    async def problems():
        await watch.look(await log.read())
        await usage.poll(log.state, nodes, watch)
        for_alerts = (await diagnosis.look()).all()
        assert (await diagnosis.look_now()).all() == for_alerts
        return [(problem.cause, problem.blocks_clients) for problem in for_alerts]

    return SimpleNamespace(log=log, nodes=nodes, usage=usage, watch=watch, diagnosis=diagnosis, problems=problems)


@pytest.mark.parametrize(
    ("down", "expected"),
    [
        ("", []),
        ("sk1 sk4", [("safekeepers", False)] * 2),
        ("sk1 sk3", [("safekeepers", True)] * 2),
        ("ps2", [("pageserver", False)]),
        ("ps1", [("pageserver", True)]),
        ("a", [("compute_host", False)]),
        ("a b", [("compute_host", True)] * 2),
    ],
)
async def test_a_node_that_is_down_blocks_clients_unless_others_do_its_work(cluster, down, expected):
    cluster.nodes.down = set(down.split())
    assert await cluster.problems() == expected


async def test_only_the_present_host_speaks_for_an_endpoint(cluster):
    cluster.nodes.answers["b", "problems"] = {"e": {"cause": "hang", "message": "Postgres hangs"}}
    assert await cluster.problems() == []
    cluster.nodes.answers["a", "problems"] = {"e": {"cause": "start", "message": "no"}}
    assert await cluster.problems() == [("start", True)]


def usage_of(timelines):
    return msgspec.to_builtins(PageserverUsage({"tenant": timelines}, Disk(1, 2), None))


@pytest.mark.parametrize(
    ("question", "answer", "count"),
    [
        (("ps1", "usage"), usage_of({"t": TimelineUsage(1, 1, 1, 1, 1, lost_objects=3)}), 3),
        (("ps1", "usage"), usage_of({}), 1),
        (("sk2", "timeline"), [{"tenant_id": "tenant", "timeline_id": "t", "lost_objects": 2}], 2),
    ],
    ids=["layers", "index", "WAL"],
)
async def test_lost_objects_show_in_the_branch_and_are_a_problem(cluster, question, answer, count):
    cluster.nodes.answers[question] = answer
    assert await cluster.problems() == [("lost_objects", False)]
    assert cluster.usage.lost_objects("p", cluster.log.state.projects["p"], "t") == count


async def test_the_secondary_is_asked_for_lost_layers(cluster):
    cluster.nodes.answers["ps1", "usage"] = usage_of({"t": TimelineUsage(1, 1, 1, 1, 1, lost_objects=1)})
    await cluster.problems()
    running = asyncio.create_task(Secondaries(cluster.log, cluster.nodes, cluster.watch, usage=cluster.usage).run())
    request = "ps2", "restore_objects", {"generation": cluster.log.state.projects["p"].generation, "timelines": ["t"]}
    await eventually(lambda: request in cluster.nodes.asked, "the request to the secondary")
    running.cancel()


async def test_files_of_a_tenant_that_the_log_does_not_know_are_a_problem(cluster):
    cluster.nodes.answers["ps2", "location_config"] = {"tenant_shards": [[i, {"mode": "Secondary"}] for i in ("tenant", "x")]}
    assert await cluster.problems() == [("control_log", False)]


HUNG = NodeError("503 the disk of /x has completed no write for 15 s", 503, code="DISK_HUNG")


@pytest.mark.parametrize(
    ("answers", "expected"),
    [
        ({("sk1", "status"): {"id": 1, "diverged_timelines": 1}}, [("safekeepers", False)]),
        ({("sk1", "status"): {"id": 1, "slow_path": "no library"}}, [("safekeepers", False)]),
        ({("a", "status"): {"id": "a", "slow_path": "no library"}}, [("compute_host", False)]),
        ({("sk1", "status"): {"id": 1, "a later field": 1}}, []),
        ({("sk1", "status"): {"id": 2}}, [("safekeepers", False)]),
        ({("sk1", "status"): {"id": 1, "upload_lag_s": "long"}}, [("safekeepers", False)]),
        ({("sk1", "status"): HUNG}, [("disk", False)]),
        ({("ps1", "status"): HUNG}, [("disk", True)]),
        ({("a", "status"): {"id": "a", "max_running": 0}}, [("disk", False)]),
        ({("a", "status"): {"id": "a", "max_running": 0, "running": 1}}, [("disk", True)]),
        ({("sk1", "timeline"): [], ("sk4", "timeline"): []}, [("safekeepers", False)]),
        ({("sk1", "timeline"): [], ("sk2", "timeline"): []}, [("safekeepers", True)] * 2),
    ],
)
async def test_what_nodes_say_is_in_the_one_list(cluster, answers, expected):
    cluster.nodes.answers |= answers
    assert await cluster.problems() == expected


async def test_a_tenant_is_missed_once_it_was_attached(cluster):
    def attach(state):
        state.projects["p"].attached_generation = state.projects["p"].generation

    cluster.nodes.answers["ps1", "location_config"] = {"tenant_shards": []}
    await cluster.log.decide("move", lambda state: setattr(state.projects["p"], "generation", 7))
    assert await cluster.problems() == []
    await cluster.log.decide("attached", attach)
    assert await cluster.problems() == [("pageserver", False)]


async def test_a_timeline_that_is_newer_than_the_last_poll_is_not_missed(cluster):
    await cluster.problems()
    await cluster.log.decide("branch", lambda state: state.projects["p"].timelines.update(u=Timeline([1, 2, 3], ready=True)))
    await cluster.log.decide("name", lambda state: state.projects["p"].branches.update(b2=Branch("other", "u", 1, 1)))
    assert (await cluster.diagnosis.look()).all() == []
    assert await cluster.problems() == [("safekeepers", True)] * 3


async def test_the_problems_of_failover_are_in_the_one_list(cluster):
    cluster.diagnosis.of_failover = lambda: [Problem(Cause.LINK, "a cannot reach b", blocks_clients=False)]
    assert await cluster.problems() == [("link", False)]


async def test_a_node_that_only_this_control_plane_misses_blocks_no_client(cluster):
    cluster.nodes.down = {"ps1"}
    assert await cluster.problems() == [("pageserver", True)]
    cluster.diagnosis.behind_broken_links = lambda: {("pageserver", "1")}
    assert await cluster.problems() == [("pageserver", False)]


async def test_what_several_proxies_say_of_the_address_is_listed_once(cluster):
    for proxy, problem in (("a", "no host has it"), ("b", "no host has it"), ("c", "")):
        cluster.diagnosis.note_proxy(proxy, problem, is_held_elsewhere=False)
    assert await cluster.problems() == [("address", True)]


async def test_a_host_that_is_cut_off_raises_no_alarm_while_another_serves_the_address(cluster, monkeypatch):
    cluster.nodes.down = {"ps1"}
    cluster.diagnosis.note_proxy("a", "", is_held_elsewhere=True)
    assert await cluster.problems() == [("pageserver", False), ("link", False)]
    cluster.diagnosis.note_proxy("b", "", is_held_elsewhere=False)
    assert await cluster.problems() == [("pageserver", False)], "it has only just returned"
    monkeypatch.setattr(cluster.diagnosis, "_quiet_until", 0)
    assert await cluster.problems() == [("pageserver", True)]


async def test_a_stale_backup_is_in_the_one_list(cluster, tmp_path):
    branches = {"p/old": BranchReport(time.time() - 86400), "p/new": BranchReport(time.time())}
    write_backups(tmp_path, BackupReport(3600, branches))
    assert (tmp_path / "backups.json").stat().st_mode & 0o777 == 0o644
    backups = BackupWatch(tmp_path)
    cluster.diagnosis.of_backups = lambda: backups.problems
    running = asyncio.create_task(backups.run())
    await eventually(lambda: backups.problems, "the first reading")
    running.cancel()
    assert await cluster.problems() == [("backup", False)]
    assert backups.problems[0].message.startswith("the backup of p/old is overdue")
