"""Each service on a disk that completes no write: it says so, the others go on, and all recover after a thaw."""

import contextlib
import json
import re
import urllib.error
import urllib.request
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from neon_services.ground.lsn import parse_lsn
from neon_services.local.processes import give_to_services
from tests.harness.waiting import wait_until
from tests.support.control_plane_support import Project, Whole, running_whole
from tests.support.loop_disk import hung, loop_disk

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.own_cluster, pytest.mark.long]


class OnLoopDisks(Whole):
    def __init__(self, base: Path) -> None:
        super().__init__(base)
        self._mounts, self.state_dir = contextlib.ExitStack(), base / "state"
        self.control.process.argv += ["--state-dir", str(self.state_dir)]  # the usual one has its key already

    def start(self) -> None:
        processes = (*(one.process for one in self.safekeepers), self.pageserver, self.control.agent)
        for directory in (*(process.directory for process in processes), self.state_dir):
            give_to_services(self._mounts.enter_context(loop_disk(directory)))
        super().start()

    def close(self) -> None:
        with self._mounts:
            super().close()


@pytest.fixture(scope="module")
def whole() -> Iterator[OnLoopDisks]:
    with running_whole("hung-disks", kind=OnLoopDisks) as whole:
        yield whole


@pytest.fixture(scope="module")
def project(whole: OnLoopDisks) -> Project:
    project = Project(whole, "hung")
    project.query("create table t (n int)")
    return project


def refusal(url: str) -> tuple[int, dict[str, str]] | None:
    try:
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"{url}/v1/status", timeout=5).close()
    except urllib.error.HTTPError as error:
        return error.status, json.load(error)
    return None


def problems(whole: Whole) -> list[dict[str, str]]:
    return whole.control.call("GET", "/cluster")["problems"]


def test_readers_leave_a_safekeeper_whose_disk_is_hung(whole: OnLoopDisks, project: Project) -> None:
    tenant, timeline = whole.branch_of(project.path, project.main)
    uri = project.endpoint_uri(project.add_replica())

    def on_replica(query: str) -> str:
        rows = project.query(query, uri=uri)
        return str(rows[0][0]) if rows else ""

    def ingested() -> dict[str, str]:
        return whole.ask_pageserver("GET", f"/v1/tenant/{tenant}/timeline/{timeline}")

    for source, has_read in (
        (lambda: ingested()["wal_source_connstr"], lambda lsn: parse_lsn(ingested()["last_record_lsn"]) >= parse_lsn(lsn)),
        (
            lambda: on_replica("select sender_port from pg_stat_wal_receiver"),
            lambda lsn: on_replica(f"select pg_last_wal_replay_lsn() >= '{lsn}'") == "True",
        ),
    ):
        project.query("insert into t values (0)")
        address = wait_until(source, "the reader's safekeeper")
        (keeper,) = (one for one in whole.safekeepers if str(one.pg_port) in address)
        with hung(keeper.process.directory):
            ((lsn,),) = project.query("insert into t values (1) returning pg_current_wal_insert_lsn()::text")
            wait_until(partial(has_read, lsn), "WAL from another safekeeper", 30)


def test_every_service_names_its_hung_disk_and_recovers(whole: OnLoopDisks, project: Project) -> None:
    keeper, (host,) = whole.safekeepers[0], whole.control.operate("GET", "/compute_host")
    urls = {
        keeper.process.directory: keeper.url,
        whole.pageserver.directory: whole.pageserver_api,
        whole.control.agent.directory: host["url"],
    }
    with hung(keeper.process.directory):
        project.query("insert into t values (2)")  # blocks that safekeeper's loop
        with hung(whole.pageserver.directory, whole.control.agent.directory, whole.state_dir):
            project.api("PATCH", project.path, {"project": {"name": "renamed"}})  # the control plane goes on deciding
            for directory, url in urls.items():
                status, body = wait_until(partial(refusal, url), f"the refusal of {url}", 90)
                assert (status, body["code"]) == (503, "DISK_HUNG")
                assert re.fullmatch(rf"the disk of {directory} has completed no write for \d+ s", body["msg"])

            def named() -> set[Path]:
                said = " ".join(one["message"] for one in problems(whole) if one["cause"] == "disk")
                return set(map(Path, re.findall(r"the disk of (\S+) has completed no write", said)))

            wait_until(lambda: named() == {*urls, whole.state_dir}, "all four in the list of problems")
    wait_until(lambda: not problems(whole), "health after the thaw", 120)
    assert project.query("insert into t values (3) returning n") == [(3,)]
