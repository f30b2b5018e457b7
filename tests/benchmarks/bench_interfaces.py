"""Every interface on small and large inputs: SQL by each transport, the API's lists, neon-admin and the console's pages.

Run as root: ``python -m tests.benchmarks.bench_interfaces [--objects 500] [sql] [api] [admin] [console]``

SQL runs on one endpoint of neon-local, through the proxy with TLS and on open connections. The transports take turns, and each
is compared with psycopg over TCP. The clients of TCP and HTTP parse each row; that of WebSocket only receives the bytes.
Debian 12's PgBouncer is too old, so there the pooler is only timed through ``python -m tests.oracles.suites.other_release``.
The other interfaces are timed in a new project, and again when it has ``--objects`` branches, endpoints, roles and tables, and
the cluster as many API keys, a fifth as many snapshots, and a tenth as many projects. Each figure is the best of several runs.
"""

import argparse
import asyncio
import contextlib
import gc
import json
import subprocess
import time
from functools import partial
from urllib.parse import urlsplit

import aiohttp
import psycopg

from neon_services.control_plane.console.files import STATIC
from neon_services.ground.tls import client_context
from neon_services.local.processes import SCRIPTS
from neon_services.protocols import pgwire
from tests.benchmarks.table import row
from tests.support.site_support import Project, running_site

_ROWS = "select * from numbers"
QUERIES = {
    "select 1": ("select 1", 300),
    "200,000 rows": (_ROWS, 5),
    "200,000 rows with floats and JSON": ("select id, id / 7::float8 as f, '{\"a\": 1}'::jsonb as j from numbers", 3),
    "an array of 200,000 integers": ("select array_agg(id) from numbers", 3),
    "a value of 20 MB": ("select repeat('x', 20000000)", 3),
    "a statement of 5 MB": (f"select length('{'x' * 5_000_000}')", 3),
}
LISTS = (
    *("/projects?limit=400", "/api_keys", "/audit", "/cluster", "/organizations/org-default/members"),
    *(f"{{project}}/{name}" for name in ("branches", "endpoints", "operations", "snapshots", "grants")),
    *(f"{{branch}}/{name}" for name in ("roles", "databases", "endpoints", "collations", "schema?db_name=neondb")),
)
COMMANDS = ("--help", "status", "nodes", "timelines")
_GLOBAL_PAGES = ("projects", "people", "keys", "audit", "cluster")
_READY = pgwire.message(b"Z", b"I")


def best_ms(work, times=3):
    seconds = []
    for _ in range(times):
        began = time.perf_counter()
        work()
        seconds.append(time.perf_counter() - began)
    return 1000 * min(seconds)


async def web_transports(site, uri, stack):
    ports = json.loads((site.local.data / "state.json").read_text())["ports"]
    url, login = f"https://127.0.0.1:{ports['proxy https']}", urlsplit(uri)
    connector = aiohttp.TCPConnector(ssl=client_context(site.local.data / "tls/ca-local.pem"))
    web = await stack.enter_async_context(aiohttp.ClientSession(connector=connector, read_bufsize=1 << 20))
    socket = await stack.enter_async_context(web.ws_connect(f"{url}/v2?address={login.hostname}", max_msg_size=0))

    async def exchange(messages):
        await socket.send_bytes(messages)
        tail = b""
        while tail != _READY:
            tail = (tail + (await socket.receive_bytes())[-len(_READY) :])[-len(_READY) :]

    async def post(headers, sql):
        body = json.dumps({"query": sql}).encode()
        async with web.post(f"{url}/sql", data=body, headers={"Neon-Connection-String": uri} | headers) as answer:
            assert json.loads(await answer.read())["rowCount"]

    startup = pgwire.startup_message({"user": login.username, "database": "neondb"})
    await exchange(startup + pgwire.password_message(login.password))
    return {
        "WebSocket": lambda sql: exchange(pgwire.query(sql)),
        "HTTP, as the driver": partial(post, {"Neon-Raw-Text-Output": "true", "Neon-Array-Mode": "true"}),
        "HTTP, typed objects": partial(post, {}),
    }


def time_sql(site, project):
    project.sql("create table numbers as select n id, md5(n::text) hash, n % 100 kind from generate_series(1, 200000) n")
    uri = project.api("GET", "/connection_uri?database_name=neondb&role_name=neondb_owner")["uri"]
    endpoint, stack = project.endpoint.rpartition("/")[2], contextlib.AsyncExitStack()
    connect = partial(psycopg.connect, hostaddr="127.0.0.1", autocommit=True, prepare_threshold=None)
    with asyncio.Runner() as loop, connect(uri) as direct, connect(uri.replace(endpoint, f"{endpoint}-pooler")) as pooled:
        ways = {"TCP": lambda sql: direct.execute(sql).fetchall()}
        if pooled.execute("select inet_client_addr()").fetchone() == (None,):  # PgBouncer uses the Unix socket
            ways["pooler"] = lambda sql: pooled.execute(sql).fetchall()
        for name, send in loop.run(web_transports(site, uri, stack)).items():
            ways[name] = lambda sql, send=send: loop.run(send(sql))
        for what, (sql, times) in QUERIES.items():
            rounds = [{name: best_ms(partial(way, sql), times) for name, way in ways.items()} for _ in range(3)]
            tcp, *others = ((name, min(taken[name] for taken in rounds)) for name in ways)
            for name, ms in others:
                target = "at most 2 x" if sql == _ROWS and "HTTP" in name else "(stated)"
                row(f"{what}, {name} / TCP", f"{ms:.2f} / {tcp[1]:.2f} ms = {ms / tcp[1]:.1f} x", target)
        loop.run(stack.aclose())


def time_api(site, project):
    paths = {name: name.format(project=project.path, branch=f"{project.path}/branches/{project.main}") for name in LISTS}
    return {f"GET {name}": best_ms(partial(site.api, "GET", path)) for name, path in paths.items()}


def time_admin(site, _):
    def run(*words):
        assert subprocess.run([SCRIPTS / "neon-admin", *words], capture_output=True).returncode in (0, 3)

    return {f"neon-admin {name}": best_ms(partial(run, "--data", site.local.data, name)) for name in COMMANDS}


def time_console(site, project):
    from tests.support.console_support import new_tab, running_browser  # the image that has the pooler has no browser

    pages = sorted({path.stem for path in STATIC.glob("pages/*.js")} - {"login"})
    with running_browser() as browser, new_tab(browser, site) as tab:
        tab.log_in(site.key)

        def show(name):
            tab.page.evaluate(
                """async hash => { document.querySelector('main').dataset.stale = ''; location.hash = hash;
                    do await new Promise(requestAnimationFrame); while (document.querySelector('[data-stale], .loading'));
                    await new Promise(requestAnimationFrame); }""",
                f"/{name}" if name in _GLOBAL_PAGES else f"{project.path}/{name}",
            )

        rounds = [{name: best_ms(partial(show, name), 1) for name in pages} for _ in range(3)]
    return {f"console, {name}": min(taken[name] for taken in rounds) for name in pages}


def grow(site, project, objects):
    for number in range(objects):
        project.api("POST", "/branches", {"branch": {"name": f"branch-{number}"}, "endpoints": [{"type": "read_write"}]})
        site.api("POST", "/api_keys", {"key_name": f"key-{number}"})
    for number in range(objects // 5):
        project.api("POST", f"/branches/{project.main}/snapshot?name=snapshot-{number}")
    for number in range(objects // 10):
        Project(site, f"project-{number}")
    project.sql(";".join(f"create role r{n} login; create table t{n} (id int primary key, name text)" for n in range(objects)))


def main():
    timers = {"api": time_api, "admin": time_admin, "console": time_console}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--objects", type=int, default=500)
    parser.add_argument("parts", nargs="*", default=["sql", *timers])
    options = parser.parse_args()
    gc.disable()  # the client's collections would take most of the time of a large result
    with running_site() as site:
        project = Project(site, "interfaces")
        if "sql" in options.parts:
            time_sql(site, project)
        if chosen := [timer for name, timer in timers.items() if name in options.parts]:
            small = [timer(site, project) for timer in chosen]
            grow(site, project, options.objects)
            for timer, before in zip(chosen, small, strict=True):
                for name, ms in timer(site, project).items():
                    row(f"{name}, small / large", f"{before[name]:,.1f} / {ms:,.1f} ms", "(stated)")


if __name__ == "__main__":
    main()
