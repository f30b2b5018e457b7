"""Run the suites of psycopg, asyncpg and node-postgres on a stock server, and on an endpoint whose sessions always resume.

    python -m tests.oracles.drivers [DRIVER...]

Drivers and suites are Debian 13's. They run in a network namespace that has only loopback.
"""

import re
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree

from debian_images.shell import say, sh
from neon_services.local.extensions import install
from neon_services.local.processes import USER, make_directory
from tests.clients.__main__ import only_loopback
from tests.harness import profile
from tests.oracles.suites.__main__ import FORCED, OFFLINE_S, configure, times_forced
from tests.oracles.suites.outcomes import allowed
from tests.oracles.suites.servers import Server, stock_server, through_proxy
from tests.oracles.suites.sources import STORE
from tests.support.debian_sources import fetch_installed, source_of
from tests.support.failover_support import running_redundant
from tests.support.kept_sessions import Keeping

_SOURCES = {"psycopg": "python3-psycopg", "asyncpg": "python3-asyncpg", "node-postgres": "node-pg"}
_TOOLS = [
    "python3-psycopg-c",
    "python3-psycopg-pool",
    "python3-pytest",
    "python3-anyio",
    "python3-distro",
    "nodejs",
    "dpkg-dev",
]
_PACKAGES = [*_SOURCES.values(), *_TOOLS]
_RESUMES_MIN = 100
#: These judge the machine's speed, or need other programs.
_NOT_OF_PSYCOPG = ["slow", "timing", "flakey", "mypy", "subprocess", "gevent", "dns", "postgis", "numpy", "proxy", "refcount"]

Failures = dict[str, str]  #: for each test that ran: why it failed, or "" if it passed


def _shell(server: Server, directory: Path, script: str) -> subprocess.CompletedProcess[str]:
    return server.run("/bin/sh", "-c", f'cd "$0" && {script}', directory, timeout=3600)


def _pytest(server: Server, source: Path, options: str) -> Failures:
    report = _shell(server, source, f"pytest-3 -q --junitxml=results.xml {options}").stdout
    assert (source / "results.xml").exists(), report[-3000:]
    return {
        f"{case.get('classname', '').removeprefix('tests.')}.{case.get('name')}": "".join(
            f"{part.get('message')}\n{part.text}" for part in case if part.tag in ("failure", "error")
        )
        for case in ElementTree.parse(source / "results.xml").iter("testcase")
        if case.find("skipped") is None
    }


def _psycopg(server: Server, source: Path) -> Failures:
    for package in source.glob("psycopg*"):  # the installed ones are tested
        shutil.rmtree(package)
    markers = " and ".join(f"not {name}" for name in _NOT_OF_PSYCOPG)
    # That test connects to localhost, which names no endpoint.
    without = "--ignore=tests/crdb --deselect=tests/pq/test_pgconn.py::test_change_password -p no:unraisableexception"
    return _pytest(server, source, f"--test-dsn='dbname=psycopg' {without} -m '{markers}' tests")


def _asyncpg(server: Server, source: Path) -> Failures:
    shutil.rmtree(source / "asyncpg")
    for path in source.glob("tests/*.py"):  # still well below the 10 s that its cancelled statements would sleep
        text = re.sub(r"(?m)^MAX_RUNTIME = .*", "MAX_RUNTIME = 5", path.read_text())
        # That test allows a new login 0.1 s. What it checks would block for ever.
        path.write_text(re.sub(r"(?s)(def test_pool_remote_close.*?timeout=)0\.1", r"\g<1>5", text))
    # Those race the pool's own timers against sleeps of a few tenths of a second, and also fail on a busy stock server.
    return _pytest(server, source, "--ignore=tests/test__sourcecode.py -k 'not inactive' tests")


def _node_postgres(server: Server, source: Path) -> Failures:
    """Each file is a program, and loads the driver from its own tree."""
    server, tree = replace(server, login=server.login | {"PGSSLMODE": "no-verify"}), source / "packages/pg"
    runner = tree / "test/suite.js"  # Debian has a newer async, whose queues refuse this assignment
    text = re.sub(r".*_queue\.drain =.*", "", runner.read_text())
    runner.write_text(text.replace("timeout = 5000", "timeout = 100000"))  # one test makes 200 sessions resume
    scripts = [tree / "script/create-test-tables.js", *sorted(tree.glob("test/integration/**/*-tests.js"))]
    done = {str(script.relative_to(tree)): _shell(server, tree, f"timeout 120 node {script}") for script in scripts}
    return {name: f"status {one.returncode}\n{one.stdout}" if one.returncode else "" for name, one in done.items()}


_SUITES: dict[str, Callable[[Server, Path], Failures]] = {
    "psycopg": _psycopg,
    "asyncpg": _asyncpg,
    "node-postgres": _node_postgres,
}


def compare(driver: str, base: Path, stock: Server, endpoint: Server) -> list[str]:
    """Run one suite on both servers; what differs and should not."""

    def run(side: str, server: Server) -> Failures:
        sh("cp", "-a", source_of(_SOURCES[driver])[1], source := base / f"{driver}-{side}")
        sh("chown", "-R", f"{USER}:", source)
        assert server.run("createdb", driver).returncode == 0
        failures = _SUITES[driver](replace(server, login=server.login | {"PGDATABASE": driver, "HOME": str(source)}), source)
        make_directory(results := STORE / "results-drivers")
        (results / f"{driver}-{side}").write_text("".join(f"== {name}\n{why}\n" for name, why in failures.items() if why))
        passed = sum(not why for why in failures.values())
        say(f"{driver} on {side}: {passed} of {len(failures)} pass")
        assert passed > len(failures) / 2, "two servers that fail everything alike prove nothing"
        return failures

    with ThreadPoolExecutor() as threads:
        theirs, ours = threads.map(run, ("stock", "compute"), (stock, endpoint))
    found, expected = [name for name, why in theirs.items() if not why and ours.get(name) != ""], allowed(driver, stock.major)
    return [
        *(f"{driver}: {name} fails on the compute only: see {STORE}/results-drivers" for name in found if name not in expected),
        *(f"{driver}: {name} passes on the compute: take it out of allowed.toml" for name in expected if name not in found),
    ]


def run_all(drivers: list[str]) -> list[str]:
    with running_redundant("drivers", offline_s=OFFLINE_S) as whole:
        project, faults = Keeping(whole, "drivers", **profile.API_ENDPOINT), []
        endpoint = through_proxy(whole.major, project.root)
        endpoint = replace(endpoint, login={name: endpoint.login[name] for name in ("PGPASSWORD", "PGSSLMODE")})
        password = endpoint.login["PGPASSWORD"]
        with stock_server(whole.base / "stock", whole.major, project.root, whole.base / "tls", password=password) as stock:
            configure(project, FORCED["resume"])
            for driver in drivers:
                before = times_forced(project, "resume")
                faults += compare(driver, whole.base, replace(endpoint, port=stock.port), endpoint)
                say(f"{driver}: sessions have resumed {(times := times_forced(project, 'resume') - before):,} times")
                faults += [f"{driver}: sessions have hardly resumed"] if times < _RESUMES_MIN else []
        logs = [log.read_text(errors="replace") for log in whole.base.glob("**/compute_agent/ep-*.log")]
        return faults + ["a backend has crashed" for log in logs if "was terminated by signal" in log]


def main(arguments: list[str]) -> int:
    if not {*arguments} <= _SUITES.keys():
        sys.exit(f"error: choose from {', '.join(_SUITES)}")
    profile.enter("tests.oracles.drivers", arguments, _PACKAGES)
    if len(socket.if_nameindex()) > 1:
        install(_PACKAGES)
        fetch_installed(_SOURCES.values())
        return only_loopback(["tests.oracles.drivers", *arguments])
    for fault in (faults := run_all(arguments or list(_SUITES))):
        say(f"error: {fault}")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
