"""Real services and real projects on a bucket that answers in 50 ms and counts requests, at N and at 10 N projects.

Run as root: ``python -m tests.benchmarks.bench_many_projects [--projects 20]``
"""

import argparse
import os
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import psycopg

from neon_services.local import services
from neon_services.safekeeper.manager import SHRINK_AFTER_S, SWEEP_INTERVAL_S
from tests.benchmarks.bench_cold_reads import processor_s
from tests.benchmarks.table import row
from tests.s3_store import ENVIRONMENT, running_store
from tests.support.cluster import descendants
from tests.support.control_plane_support import Project, Whole, running_whole
from tests.waiting import wait_until

LATENCY_S = 0.05
_SAMPLES, _IDLE_S = 3, 30


class OnStore(Whole):
    def start(self):
        for process in (*self.services, self.control.process):
            process.environment |= ENVIRONMENT
        super().start()


def cpu_s():
    """Of the services, with their initdbs."""
    return sum(processor_s(pid, ended_children=True) for pid in descendants(os.getpid()))


def first_row_s(uri):
    began = time.monotonic()
    with psycopg.connect(uri, connect_timeout=120) as session:
        session.execute("select 1")
    return time.monotonic() - began


def suspend(project, branch=None):
    project.api("POST", f"{project.path}/endpoints/{project.endpoint(branch)['id']}/suspend")


def create(whole, count):
    """All at once. The API answers after 20 s at the latest, with operations that may still run."""

    def one(number):
        project = Project(whole, f"project-{number}")
        operations = f"{project.path}/operations"
        wait_until(
            lambda: time.sleep(1) or all(one["status"] == "finished" for one in project.api("GET", operations)["operations"]),
            "a new project",
            60 + 5 * count,
        )
        return project

    used_s, began = cpu_s(), time.monotonic()
    with ThreadPoolExecutor(min(count, 200)) as threads:
        projects = list(threads.map(one, range(count)))
    row(
        f"creating {count} at once",
        f"{(cpu_s() - used_s) / count:.2f} CPU s each, {time.monotonic() - began:.0f} s",
        "0.3 CPU s",
    )
    return projects


def evict_layers(whole, project):
    path = "/v1/tenant/{}/timeline/{}/layer".format(*ids_of(whole, project))
    for layer in whole.ask_pageserver("GET", path)["historic_layers"]:
        whole.ask_pageserver("DELETE", f"{path}/{layer['layer_file_name']}")


def ids_of(whole, project):
    (found,) = (one for one in whole.control.operate("GET", "/project") if project.path.endswith(one["project_id"]))
    return found["tenant_id"], found["timelines"][0]


def wakes(whole, store, projects):
    warm, branched, from_bucket, gets = [], [], [], []
    for project in projects:
        uri = project.uri()
        first_row_s(uri)
        suspend(project)
        warm.append(first_row_s(uri))
        began = time.monotonic()
        branch = project.make_branch("child")
        first_row_s(project.uri(branch))
        branched.append(time.monotonic() - began)
        suspend(project, branch)
        suspend(project)
        tenant, timeline = ids_of(whole, project)
        whole.ask_pageserver("PUT", f"/v1/tenant/{tenant}/timeline/{timeline}/checkpoint?wait_until_uploaded=true")
        evict_layers(whole, project)
        store.asked.clear()
        from_bucket.append(first_row_s(uri))
        gets.append(sum(f"/tenants/{tenant}/" in path for path in store.asked))
        suspend(project)
    wake_s, branch_s, bucket_s = map(statistics.median, (warm, branched, from_bucket))
    row(
        "from creating a branch to its first row / a wake", f"{branch_s / wake_s:.1f}  ({branch_s:.2f} / {wake_s:.2f} s)", "1.5"
    )
    row("a wake with no layer on the disk", f"{max(gets)} GETs at most, {bucket_s:.2f} s", "25 GETs, 1 s")


def sleeping(whole, used):
    time.sleep(SHRINK_AFTER_S + 2 * SWEEP_INTERVAL_S - _IDLE_S)
    used_s = cpu_s()
    time.sleep(_IDLE_S)
    row("idle CPU of all services", f"{(cpu_s() - used_s) / _IDLE_S:.3f} cores", "the same at 10 N")
    files = whole.base.glob("safekeeper?/{}/{}/*".format(*ids_of(whole, used)))
    row("a sleeping project on its safekeepers", f"{sum(path.stat().st_blocks for path in files) * 512 / 1e6:.1f} MB", "3 MB")


def restart(whole, project):
    uri = project.uri()
    first_row_s(uri)
    whole.pageserver.kill()
    whole.pageserver.start()
    began, slowest_s = time.monotonic(), 0
    with ThreadPoolExecutor(1) as threads:
        uncached = threads.submit(project.query, "select count(*) from pg_description", uri=uri)
        while not uncached.done():
            asked = time.monotonic()
            project.api("GET", "/projects")
            slowest_s = max(slowest_s, time.monotonic() - asked)
    uncached.result()
    row("a pageserver restarts: a running project's uncached read", f"{time.monotonic() - began:.1f} s", "5 s")
    row("the slowest list of projects meanwhile", f"{slowest_s:.2f} s", "as always")
    suspend(project)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--projects", type=int, default=20, help="N; the bucket is in memory, with 10 MB for each project")
    count, projects = max(_SAMPLES, parser.parse_args().projects), []
    with running_store() as store, mock.patch.dict(os.environ, ENVIRONMENT):
        store.latency_s = LATENCY_S

        def bucket_option(_, name="remote"):
            return f"{{ bucket_name = 'b', bucket_region = 'r', endpoint = '{store.url}', prefix_in_bucket = '{name}' }}"

        with mock.patch.object(services, "bucket_option", bucket_option), running_whole("many", kind=OnStore) as whole:
            for total in (count, 10 * count):
                print(f"-- {total} projects", flush=True)
                projects += create(whole, total - len(projects))
                wakes(whole, store, projects[-_SAMPLES:])
                sleeping(whole, projects[-1])
                restart(whole, projects[-2])


if __name__ == "__main__":
    main()
