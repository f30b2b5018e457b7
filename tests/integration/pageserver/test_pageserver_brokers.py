"""Safekeepers and a pageserver with two brokers: either one is enough."""

import shutil
import signal
import sys
import tempfile
from pathlib import Path

import pytest

from neon_services.ground.ids import TimelineId
from neon_services.ground.lsn import parse_lsn
from neon_services.local import services
from neon_services.local.processes import USER
from tests.support.cluster import Cluster, free_port, http, wait_until

pytestmark = [pytest.mark.long, pytest.mark.cluster]


class TwoBrokers(Cluster):
    def __init__(self, base):
        super().__init__(base, safekeeper_options=["--heartbeat-timeout", "3s"])
        self.ports = [self.broker_port, free_port()]
        self.brokers = [self.broker, services.storage_broker(base, self.ports[1])]
        self.endpoints = ",".join(f"http://127.0.0.1:{port}" for port in self.ports)
        for safekeeper in self.safekeepers:
            safekeeper.process.argv += ["--broker-endpoint", self.endpoints]

    def write_pageserver_config(self):
        super().write_pageserver_config()
        path = self.pageserver.directory / "pageserver.toml"
        path.write_text(path.read_text().replace(f"'http://127.0.0.1:{self.broker_port}'", f"'{self.endpoints}'"))

    def start_broker(self, number):
        self.brokers[number].start()
        services.wait_ready(self.brokers[number], f"http://127.0.0.1:{self.ports[number]}/status")


@pytest.fixture
def cluster():
    with tempfile.TemporaryDirectory(prefix="brokers-") as base:
        Path(base).chmod(0o755)
        shutil.chown(base, USER, USER)
        made = TwoBrokers(Path(base) / "c")
        try:
            yield made
        finally:
            sys.stderr.write(made.logs())
            made.close()
            made.brokers[1].kill()


def write_to_a_new_timeline(cluster, name):
    """Returns its compute when the pageserver has ingested a commit and the safekeepers know each other."""
    timeline = TimelineId.generate()
    cluster.create_timeline(timeline, ancestor=cluster.timeline)
    compute = cluster.make_compute(name, timeline)
    compute.start()
    compute.query("create table t as select generate_series(1, 1000) n")
    end = parse_lsn(compute.query("select pg_current_wal_flush_lsn()::text")[0][0])
    wait_until(lambda: parse_lsn(cluster.timeline_detail(timeline)["last_record_lsn"]) >= end, f"{name}: ingest")
    wait_until(
        lambda: all(len(member.status(cluster.tenant, timeline)["peers"]) == 3 for member in cluster.safekeepers),
        f"{name}: all safekeepers to know their peers",
    )
    return compute


def test_new_timelines_are_discovered_through_either_broker(cluster):
    cluster.start_broker(1)
    cluster.start_services(lambda process: process is cluster.broker or process.start())
    cluster.attach_tenant()
    cluster.create_timeline(cluster.timeline)
    first = write_to_a_new_timeline(cluster, "first-never-started")

    cluster.start_broker(0)
    wait_until(lambda: http("GET", f"http://127.0.0.1:{cluster.ports[0]}/v1/timelines"), "safekeepers to find the late broker")
    first.kill_everything()
    cluster.brokers[1].signal(signal.SIGSTOP)  # its connections stay open and silent, as after a power cut
    write_to_a_new_timeline(cluster, "second-frozen").kill_everything()

    cluster.brokers[1].signal(signal.SIGCONT)
    cluster.brokers[0].kill()
    write_to_a_new_timeline(cluster, "first-killed")
