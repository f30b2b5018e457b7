"""A tenant moves between two pageservers under load, there and back: clients see no error, and no statement waits for long."""

import json
import random
import threading
import time

import psycopg
import pytest

from neon_services.ground.lsn import parse_lsn
from neon_services.local import services
from tests.harness.waiting import wait_until
from tests.support.cluster import Cluster, Compute, free_port, http

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.own_cluster]

ROWS = 200_000
STALL_MAX_S = 5.0  # 2 when the machine has nothing else to do


class Pageserver:
    """Where a tenant can be."""

    def __init__(self, cluster: Cluster, pg_port: int, http_port: int) -> None:
        self._cluster = cluster
        self.connstr = f"postgresql://no_user@{services.HOST}:{pg_port}"
        self._tenant = f"http://{services.HOST}:{http_port}/v1/tenant/{cluster.tenant}"

    def attach(self, mode: str, generation: int | None) -> None:
        body = {"mode": mode, "generation": generation, "tenant_conf": {}}
        http("PUT", f"{self._tenant}/location_config", body)

    @property
    def last_record_lsn(self) -> int:
        return parse_lsn(http("GET", f"{self._tenant}/timeline/{self._cluster.timeline}")["last_record_lsn"])


class Client(threading.Thread):
    """Writes and reads rows all the time; ``longest_s`` is the longest statement."""

    def __init__(self, compute: Compute, number: int) -> None:
        super().__init__(daemon=True)
        self._compute = compute
        self._random = random.Random(number)
        self.ended = threading.Event()
        self.count = 0
        self.longest_s = 0.0
        self.error: Exception | None = None

    def run(self) -> None:
        try:
            with self._compute.connect() as session:
                while not self.ended.is_set():
                    row, started = self._random.randrange(ROWS), time.monotonic()
                    session.execute("update wide set value = value + 1 where id = %s", (row,))
                    self.count += 1
                    self.longest_s = max(self.longest_s, time.monotonic() - started)
        except psycopg.Error as error:
            self.error = error


def point_at(cluster: Cluster, compute: Compute, pageserver: Pageserver) -> None:
    """Tell a running compute where its pages are."""
    document = json.loads((cluster.base / f"{compute.name}.json").read_text())
    document["spec"] |= {"pageserver_connstring": pageserver.connstr, "skip_pg_catalog_updates": True}
    http("POST", f"http://{services.HOST}:{compute.http_port}/configure", document)


@pytest.mark.long
def test_a_tenant_moves_under_load(cluster: Cluster) -> None:
    pg_port, http_port = free_port(), free_port()
    other_base = cluster.base / "second"
    services.make_directory(other_base)
    services.write_pageserver_config(other_base, pg_port, http_port, cluster.broker_port)
    (other_base / "remote").symlink_to(cluster.base / "remote")  # the same bucket
    process = services.pageserver(other_base)
    process.start()
    try:
        services.wait_ready(process, f"http://{services.HOST}:{http_port}/v1/status")
        here = Pageserver(cluster, cluster.ps_pg_port, cluster.ps_http_port)
        there = Pageserver(cluster, pg_port, http_port)
        compute = cluster.make_compute("busy")
        compute.start()
        compute.query(
            f"create table wide as select g - 1 as id, 0 as value, repeat('x', 400) as filler from generate_series(1, {ROWS}) g"
        )
        compute.query("alter table wide add primary key (id)")
        compute.kill_everything()
        compute.wipe()
        compute.start()  # pages come from the pageserver now
        clients = [Client(compute, number) for number in range(4)]
        for client in clients:
            client.start()
        wait_until(lambda: all(client.count > 20 for client in clients), "the load")
        generation = cluster.generation
        for old, new in ((here, there), (there, here)):
            generation += 1
            new.attach("AttachedMulti", generation)
            wait_until(lambda old=old, new=new: new.last_record_lsn >= old.last_record_lsn - (1 << 20), "the WAL to arrive")
            old.attach("AttachedStale", generation - 1)
            point_at(cluster, compute, new)
            before = [client.count for client in clients]
            wait_until(
                lambda before=before: all(client.count > count + 20 for client, count in zip(clients, before, strict=True)),
                "statements after the move",
            )
            old.attach("Detached", None)
            new.attach("AttachedSingle", generation)
        for client in clients:
            client.ended.set()
            client.join(60)
        assert [client.error for client in clients] == [None] * len(clients)
        longest = max(client.longest_s for client in clients)
        print(f"longest statement {longest:.2f} s")
        assert longest < STALL_MAX_S
        assert compute.query("select count(*), sum(value) from wide") == [(ROWS, sum(client.count for client in clients))]
        cluster.generation = generation
    finally:
        process.kill()
