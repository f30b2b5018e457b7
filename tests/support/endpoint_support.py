"""A compute agent and an endpoint, as tests drive them."""

import re
import urllib.request
from pathlib import Path
from typing import Any

import psycopg

from neon_services.ground.ids import TimelineId
from neon_services.local import services
from tests.harness.ports import first_agent_port
from tests.support.cluster import PASSWORD, Cluster, Process, free_port, http
from tests.support.control_plane_support import Project


class Agent:
    """A compute agent and its API."""

    def __init__(self, cluster: Cluster, *options: str, token: str | None = None) -> None:
        self.cluster, self.token = cluster, token
        http_port = free_port()
        self.url = f"http://127.0.0.1:{http_port}/v1"
        self.process: Process = services.compute_agent(cluster.base, http_port, first_agent_port(), *options)

    def start(self) -> None:
        self.process.start()
        services.wait_ready(self.process, f"{self.url}/status")

    def wake(
        self,
        endpoint: str,
        timeline: TimelineId | None = None,
        timeout_s: int = -1,
        storage: dict[str, Any] | None = None,
        **settings: str,
    ) -> dict[str, Any]:
        """PUT the endpoint; the answer."""
        storage = self.cluster.storage_of(timeline or self.cluster.timeline) | (storage or {})
        config = services.compute_config(storage, PASSWORD, settings)
        major = self.cluster.major
        body = {"config": config, "pg_version": major, "compute_units": 1.0, "suspend_timeout_seconds": timeout_s}
        return http("PUT", f"{self.url}/endpoint/{endpoint}", body, timeout=90, token=self.token)

    def look(self, endpoint: str) -> dict[str, Any]:
        return http("GET", f"{self.url}/endpoint/{endpoint}")

    def suspend(self, endpoint: str) -> dict[str, Any]:
        return http("POST", f"{self.url}/endpoint/{endpoint}/suspend", timeout=90)

    def delete(self, endpoint: str) -> None:
        http("DELETE", f"{self.url}/endpoint/{endpoint}", timeout=90)

    def directory(self, endpoint: str) -> Path:
        return self.process.directory / endpoint

    def pids(self, endpoint: str) -> tuple[int, int]:
        """compute_ctl and postmaster."""
        ctl = int((self.directory(endpoint) / "pgdata.lock").read_text())
        return ctl, int((self.directory(endpoint) / "pgdata/postmaster.pid").read_text().split()[0])


def query(endpoint: dict[str, Any], sql: str) -> list[tuple[Any, ...]]:
    """Rows of one statement, over TCP."""
    with psycopg.connect(
        host=endpoint["host"], port=endpoint["port"], user=services.SUPERUSER, password=PASSWORD, dbname="postgres",
        autocommit=True, connect_timeout=10,
    ) as session:  # fmt: skip
        cursor = session.execute(sql)  # type: ignore[call-overload]
        return cursor.fetchall() if cursor.description else []


class Endpoint:
    def __init__(self, whole, name):
        self.whole, self.project = whole, Project(whole, name)
        self.id = self.project.endpoint()["id"]
        self.query = self.project.query

    def call(self, method, path="", body=None):
        return self.project.api(method, f"{self.project.path}/endpoints/{self.id}{path}", body)["endpoint"]

    def resize(self, low, high):
        return self.call("PATCH", body={"endpoint": {"autoscaling_limit_min_cu": low, "autoscaling_limit_max_cu": high}})

    def show(self, *names):
        return self.query("select " + ", ".join(f"current_setting('{name}')" for name in names))[0]

    def metric(self, name):
        self.call("GET")  # the agent asks its computes
        with urllib.request.urlopen(f"{self.whole.control._agent_url}/metrics") as answer:
            found = re.search(rf'^compute_agent_{name}(?:{{endpoint_id="{self.id}"}})? (\S+)$', answer.read().decode(), re.M)
        return float(found[1])

    def fetched_by(self, sql, rows):
        self.query("select 1")
        before = self.metric("endpoint_fetched_pages")
        assert self.query(sql) == rows
        return self.metric("endpoint_fetched_pages") - before

    @property
    def parked(self):
        return self.whole.base / "compute_agent" / f"_parked.{self.id}"
