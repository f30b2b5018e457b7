"""A real control plane on a bucket that answers in 50 ms. Its projects are synthetic, and its nodes are mocks.

Run: ``python -m tests.benchmarks.bench_control_plane [--projects 100 10000 100000]``

The event loop is the limit: each change copies the map of all projects three times, and the local copy of the state is encoded
whole after each second of changes. The audit log's object for each change takes a fifth of the CPU time at 10,000 projects.
"""

import argparse
import asyncio
import contextlib
import itertools
import json
import os
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

import aiohttp
from aiohttp import web

from neon_services.control_plane.state import model
from neon_services.control_plane.state.log import ControlLog
from neon_services.local.processes import SCRIPTS
from simulation.control_plane.process import add_api_key
from tests.benchmarks.pageserver_work import processor_s
from tests.benchmarks.slow_bucket import LATENCY_S
from tests.benchmarks.table import row
from tests.harness.ports import free_port
from tests.harness.s3_store import ENVIRONMENT, slow_bucket

_KEY, _AWAKE, _PER_HOST, _CLIENTS, _LOAD_S, _IDLE_S = "napi_benchmark", 200, 2500, 200, 10, 20
_LISTS = {"location_config": "tenant_shards", "tenant/timeline": "timelines", "usage": "tenants", "endpoint": "endpoints"}
_DISK = {"free_bytes": 1, "total_bytes": 1}


class Nodes:
    """One pageserver, three safekeepers and the compute hosts behind one port. Their lists change only at a restart."""

    def __init__(self, count):
        self.count, self.port, self.generation = count, free_port(), 1
        self.hosts = [f"host-{number}" for number in range(1 + count // _PER_HOST)]
        self.told = {}  # when the compute of each awake project was last given its configuration
        self._cached = {}

    def fill(self, state):
        now = time.time()
        add_api_key(state, _KEY, "benchmark")
        state.pageservers[1] = model.Pageserver("127.0.0.1", 1, "127.0.0.1", self.port, started=True)
        state.safekeepers.update({i: model.Safekeeper("127.0.0.1", 1, self.port) for i in (1, 2, 3)})
        state.compute_hosts.update(
            {name: model.ComputeHost(f"http://127.0.0.1:{self.port}/{name}", [15]) for name in self.hosts}
        )
        for n in range(self.count):
            project = state.projects[f"p-{n}"] = model.Project(f"p-{n}", f"{n:032x}", 15, now, now, 1, attached_generation=1)
            branch = project.branches[f"br-{n}"] = model.Branch("main", f"{n:032x}", now, now, default=True)
            branch.roles["owner"] = model.Role(now, now, verifier="v" * 133, password="p" * 60)
            branch.databases["db"] = model.Database(1, "owner", now, now)
            project.timelines[f"{n:032x}"] = model.Timeline([1, 2, 3], ready=True)
            project.endpoints[f"ep-{n}"] = model.Endpoint(f"br-{n}", self.hosts[n % len(self.hosts)], now, now)
            project.operations[f"op-{n}"] = model.Operation("create_timeline", now, finished_at=now)

    def _endpoint(self, n):
        ids = {"endpoint_id": f"ep-{n}", "project_id": f"p-{n}", "timeline_id": f"{n:032x}", "branch_id": f"br-{n}"}
        place = {"pageserver_connstring": "postgresql://no_user@127.0.0.1:1", "host": "127.0.0.1", "port": 1}
        return ids | place | {"state": "active" if n >= self.count - _AWAKE else "idle"}

    def _of_all(self, host, what):
        ids = [f"{n:032x}" for n in range(0 if host else self.count)]
        own = range(self.hosts.index(host), self.count, len(self.hosts)) if host else ()
        sizes = dict.fromkeys(("start_lsn", "cutoff_lsn", "uploaded_lsn", "last_lsn", "stored_bytes", "logical_lsn"), 1 << 24)
        match what:
            case "location_config":
                return {"tenant_shards": [[i, {"mode": "AttachedSingle", "generation": self.generation}] for i in ids]}
            case "tenant/timeline":
                return {"timelines": [{"tenant_id": i, "timeline_id": i, "commit_lsn": "0/1000000"} for i in ids]}
            case "usage":
                return {"meters": {}, "tenants": {} if host else {i: {i: sizes} for i in ids}, "disk": _DISK, "drill": None}
            case "endpoint":
                return {"endpoints": [self._endpoint(n) for n in own]}
            case "running":
                return {"ports": {f"ep-{n}": 1 for n in own if n >= self.count - _AWAKE}, "standbys": [], "clock": 0}
        return {"id": host or 1, "max_running": 1000} if what == "status" else {}

    async def answer(self, request):
        host, _, what = request.path.removeprefix("/").rpartition("v1/")
        if tenant := request.query.get("tenant_id"):
            return web.json_response({"endpoints": [self._endpoint(int(tenant, 16))]})
        if what.startswith("endpoint/"):
            number = int(what.removeprefix("endpoint/ep-"))
            self.told[number] = time.monotonic()
            return web.json_response(self._endpoint(number) | {"state": "active"})
        if what.startswith("tenant/") and what != "tenant/timeline":
            return web.json_response([])
        key, cursor = (host.rstrip("/"), what, self.generation), str(self.generation)
        if what in _LISTS and not (host and what == "usage") and request.query.get("since") == cursor:
            nothing = {_LISTS[what]: {} if what == "usage" else [], "disk": _DISK, "drill": None}
            return web.json_response(nothing | {"cursor": cursor, "is_partial": True})
        if key not in self._cached:
            self._cached[key] = json.dumps(self._of_all(*key[:2]) | {"cursor": cursor}).encode()
        return web.Response(body=self._cached[key])


@contextlib.asynccontextmanager
async def control_plane(nodes):
    """Its process and a function that sends it a request and returns the seconds until the answer."""
    runner, port = web.ServerRunner(web.Server(nodes.answer, access_log=None)), free_port()
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", nodes.port, backlog=1024).start()
    async with slow_bucket(LATENCY_S) as (store, storage), contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(runner.cleanup)
        await ControlLog(storage, writer="benchmark").decide("fill", nodes.fill)
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (directory / "key").write_text("ab" * 32)
        table = f"{{ bucket_name = 'b', bucket_region = 'r', prefix_in_bucket = 'ours', endpoint = '{store.url}' }}"
        argv = [SCRIPTS / "control_plane", "run", f"--listen=127.0.0.1:{port}", "--zone=db.localhost", "--no-secondaries"]
        argv += [f"--remote-storage={table}", f"--password-key-file={directory}/key", f"--state-dir={directory}"]
        process = stack.enter_context(subprocess.Popen(argv, env=os.environ | ENVIRONMENT, stdout=subprocess.PIPE, text=True))  # noqa: ASYNC220
        stack.callback(process.kill)
        await asyncio.to_thread(next, (line for line in process.stdout if "serving on" in line))
        asyncio.get_running_loop().run_in_executor(None, process.stdout.read)
        headers, connector = {"Authorization": f"Bearer {_KEY}"}, aiohttp.TCPConnector(limit=0)
        session = aiohttp.ClientSession(f"http://127.0.0.1:{port}", headers=headers, connector=connector, raise_for_status=True)
        await stack.enter_async_context(session)

        async def ask(method, path, body=None):
            began = time.monotonic()
            async with session.request(method, path, json=body) as answer:
                await answer.read()
            return time.monotonic() - began

        yield process, ask


async def reads_during(ask, work):
    """The median and the slowest of wakes and lists, until the work is done."""
    working, times = asyncio.ensure_future(work), []
    while not working.done():
        times += [await ask("GET", "/proxy/api/v1/wake_compute?endpointish=ep-0"), await ask("GET", "/api/v2/projects")]
    await working
    return f"median {statistics.median(times):.2f} s, slowest {max(times):.2f} s"


async def measure(count):
    nodes, numbers = Nodes(count), itertools.count()
    async with control_plane(nodes) as (process, ask):
        print(f"-- {count} synthetic projects, of which {min(count, _AWAKE)} are awake", flush=True)
        row("wakes and lists", await reads_during(ask, asyncio.sleep(_LOAD_S)), "")
        used_s = processor_s(process.pid)
        await asyncio.sleep(_IDLE_S)
        row("idle CPU", f"{(processor_s(process.pid) - used_s) / _IDLE_S:.3f} cores", "twice that of 100 projects")
        row("memory", f"{int(Path(f'/proc/{process.pid}/statm').read_text().split()[1]) // 256} MB", "")

        async def rename_until(deadline):
            while time.monotonic() < deadline:
                n = (number := next(numbers)) % count
                await ask("PATCH", f"/api/v2/projects/p-{n}/branches/br-{n}", {"branch": {"name": f"name-{number}"}})

        began = time.monotonic()
        reads = await reads_during(ask, asyncio.gather(*(rename_until(began + _LOAD_S) for _ in range(_CLIENTS))))
        row(f"changes a second, from {_CLIENTS} clients", f"{next(numbers) / (time.monotonic() - began):.0f}", "200")
        row("wakes and lists meanwhile", reads, "as above")

        async def all_told():
            while sum(at > began for n, at in nodes.told.items() if n >= count - _AWAKE) < min(count, _AWAKE):  # noqa: ASYNC110
                await asyncio.sleep(0.1)

        began, nodes.generation = time.monotonic(), 2
        await ask("POST", "/upcall/v1/re-attach", {"node_id": 1})
        told = asyncio.ensure_future(all_told())
        reads = await reads_during(ask, asyncio.wait([told], timeout=60))
        took = f"{'over ' if told.cancel() else ''}{time.monotonic() - began:.1f} s"
        row("a pageserver restarts: until all awake projects are attached", took, "5 s")
        row("wakes and lists meanwhile", reads, "as above")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--projects", type=int, nargs="+", default=[100, 10000, 100000])
    for count in parser.parse_args().projects:
        asyncio.run(measure(count))


if __name__ == "__main__":
    main()
