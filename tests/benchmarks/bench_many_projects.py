"""Real services and real projects on a bucket that answers in 50 ms and counts requests, at N and at 10 N projects.

Run as root: ``python -m tests.benchmarks.bench_many_projects [--projects 20]``

A new branch waits for the five round trips that tests/unit/test_round_trips_of_a_branch.py lists. A restarted pageserver serves
once the control plane has advanced the generation of all its tenants. Idle CPU grows because each poll and each check for
missing objects visits all timelines.
"""

import argparse
import os
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psycopg

from neon_services.safekeeper.manager import LIVELY_S
from tests.benchmarks.pageserver_work import processor_s
from tests.benchmarks.slow_bucket import services_on_slow_bucket
from tests.benchmarks.table import row
from tests.harness.s3_store import ENVIRONMENT
from tests.support.cluster import descendants, wait_until
from tests.support.control_plane_support import Project, Whole, running_whole
from tests.support.failover_support import metric

_SAMPLES, _IDLE_S = 3, 300  # the period of the checks for missing objects


class OnStore(Whole):
    safekeeper_flags = ()

    def write_pageserver_config(self):
        super().write_pageserver_config()
        with (self.pageserver.directory / "pageserver.toml").open("a") as settings:
            settings.write('lsn_lease_length = "10s"\n')  # or the first GC pass of all timelines would count as idle time

    def start(self):
        for safekeeper in self.safekeepers:
            safekeeper.process.argv += self.safekeeper_flags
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
        while any(one["status"] != "finished" for one in project.api("GET", f"{project.path}/operations")["operations"]):
            assert time.monotonic() < began + 60 + 5 * count, "a new project is not finished"
            time.sleep(1)  # 200 clients that poll at once would be the load
        return project

    used_s, began = cpu_s(), time.monotonic()
    with ThreadPoolExecutor(min(count, 200)) as threads:
        projects = list(threads.map(one, range(count)))
    row(
        f"creating {count}, {min(count, 200)} at once",
        f"{(cpu_s() - used_s) / count:.2f} CPU s each, {time.monotonic() - began:.0f} s",
        "0.3 CPU s",
    )
    return projects


def evict_layers(whole, project):
    path = "/v1/tenant/{}/timeline/{}/layer".format(*ids_of(whole, project))
    for layer in whole.ask_pageserver("GET", path)["historic_layers"]:
        if not layer["remote"]:
            whole.ask_pageserver("DELETE", f"{path}/{layer['layer_file_name']}")


def ids_of(whole, project):
    (found,) = (one for one in whole.control.operate("GET", "/project") if project.path.endswith(one["project_id"]))
    return found["tenant_id"], found["timelines"][0]


def wakes(whole, store, projects):
    branched, from_bucket, gets = [], [], []
    for project in projects:
        uri = project.uri()
        first_row_s(uri)
        suspend(project)
        began = time.monotonic()
        made = project.api("POST", f"{project.path}/branches", {"endpoints": [{"type": "read_write"}]})
        first_row_s(f"{made['connection_uris'][0]['connection_uri']}&hostaddr=127.0.0.1")
        branched.append(time.monotonic() - began)
        suspend(project, made["branch"]["id"])
        tenant, timeline = ids_of(whole, project)
        whole.ask_pageserver("PUT", f"/v1/tenant/{tenant}/timeline/{timeline}/checkpoint?wait_until_uploaded=true")
        evict_layers(whole, project)
        store.asked.clear()
        from_bucket.append(first_row_s(uri))
        gets.append(sum(f"/tenants/{tenant}/" in path for path in store.asked))
        suspend(project)
    branch_s, bucket_s = map(statistics.median, (branched, from_bucket))
    row("from creating a branch to its first row", f"{branch_s:.2f} s", "as with few projects")
    row("a wake with no layer on the disk", f"{max(gets)} GETs at most, {bucket_s:.2f} s", "25 GETs, 1 s")


def _is_quiet(whole):
    used_s = processor_s(whole.pageserver.popen.pid)
    time.sleep(5)
    return processor_s(whole.pageserver.popen.pid) - used_s < 0.25


def gc_passes(whole):
    return metric(f"{whole.pageserver_api}/metrics", 'pageserver_storage_operations_seconds_global_count{operation="gc"}')


def many_branches(whole, store, project, count):
    print("-- one project with a few branches", flush=True)
    wakes(whole, store, [project] * _SAMPLES)
    with ThreadPoolExecutor(20) as threads:
        list(threads.map(lambda _: project.api("POST", f"{project.path}/branches", {}), range(count)))
    wait_until(lambda: _is_quiet(whole), "the new timelines' first GC passes", 60 + count)
    print(f"-- one project with {count} more branches", flush=True)
    wakes(whole, store, [project] * _SAMPLES)
    restart(whole, project)


def sleeping(whole, used, count):
    time.sleep(60)
    paths = [*whole.base.glob("safekeeper?/{}/{}/*".format(*ids_of(whole, used)))]
    held = {fd.resolve() for one in whole.safekeepers for fd in Path(f"/proc/{one.process.popen.pid}/fd").iterdir()}
    size = f"{sum(path.stat().st_blocks for path in paths) * 512 / 1e6:.1f} MB, {len(held.intersection(paths))} descriptors"
    row("a project on its safekeepers, a minute after its suspension", size, "3 MB, none")
    time.sleep(LIVELY_S - 60)
    wait_until(lambda: gc_passes(whole) >= count, "the first GC passes", 60 + count)
    processes = (*whole.services, whole.control.process)
    used_s, each = cpu_s(), [processor_s(process.popen.pid) for process in processes]
    time.sleep(_IDLE_S)
    row("idle CPU of all services", f"{(cpu_s() - used_s) / _IDLE_S:.3f} cores", "at most twice as much at 10 N")
    for process, before_s in zip(processes, each, strict=True):
        megabytes = int(Path(f"/proc/{process.popen.pid}/statm").read_text().split()[1]) // 256
        row(f"  {process.name}", f"{(processor_s(process.popen.pid) - before_s) / _IDLE_S:.3f} cores, {megabytes} MB", "")


def restart(whole, project):
    first_row_s(project.uri())
    uri = f"{project.uri()}&dbname=postgres"  # whose pg_description no compute has read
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
    parser.add_argument("--projects", type=int, default=20, help="N; each project takes 10 MB of disk; 0: only the branches")
    parser.add_argument("--branches", type=int, default=990)
    parser.add_argument("--resident-timelines", type=int, default=0, help="of the safekeepers, whose default is 500")
    options = parser.parse_args()
    count, projects = max(_SAMPLES, options.projects), []
    OnStore.safekeeper_flags = (f"--resident-timelines={options.resident_timelines}",)
    with services_on_slow_bucket() as store, running_whole("many", kind=OnStore) as whole:
        for total in (count, 10 * count) if options.projects else ():
            print(f"-- {total} projects", flush=True)
            projects += create(whole, total - len(projects))
            wakes(whole, store, projects[-_SAMPLES:])
            first_row_s(projects[-_SAMPLES].uri())
            suspend(projects[-_SAMPLES])
            sleeping(whole, projects[-_SAMPLES], total)
            restart(whole, projects[-2])
        many_branches(whole, store, Project(whole, "branches"), options.branches)


if __name__ == "__main__":
    main()
