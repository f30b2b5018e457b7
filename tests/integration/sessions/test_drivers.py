"""Six drivers, each with one connection through every event.

A driver runs SETUP, and for each line of its input commits the prepared STEP and prints its answer. It never reconnects.
"""

import contextlib
import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from psycopg.conninfo import conninfo_to_dict

_HERE = Path(__file__).with_name("drivers")
_JDBC = "/usr/share/java/postgresql.jar"
_SETUP, _STEP = "set role narrow; set app.tenant = a", "select step($1)"
_SCHEMA = """
create role narrow; create table steps (name text); grant insert on steps to narrow;
create function step(text) returns text language sql
  as $$insert into steps values ($1) returning concat_ws(' ', $1, current_user, current_setting('app.tenant'))$$
"""
_PSQL = """{ echo "$SETUP; prepare p as $STEP;"; sed -u "s/.*/execute p('&');/"; } | psql -XAtq -v ON_ERROR_STOP=1 "$URI" """


def _install(place):
    shutil.copy(_HERE / "with_pgx.go", place)
    script = f"""
        {sys.executable} -m pip install -q --target . asyncpg==0.32.0
        npm install --silent --no-audit --no-fund --prefix . pg@8.23.1
        go mod init drivers; go get github.com/jackc/pgx/v5@v5.14.1; go build -o with_pgx with_pgx.go
    """
    subprocess.run(["sh", "-ec", script], cwd=place, check=True)


@pytest.fixture(scope="module")
def step(project, tmp_path_factory):
    """Lets each driver commit once."""
    _install(place := tmp_path_factory.mktemp("drivers"))
    project.sql(_SCHEMA)
    info, done = conninfo_to_dict(project.root), []
    where = f"127.0.0.1:{info['port']}/neondb?sslmode=require&channel_binding=require&options=endpoint%3D{project.endpoint_id}"
    environment = os.environ | {"URI": f"postgresql://root:{info['password']}@{where}", "SETUP": _SETUP, "STEP": _STEP}
    environment |= {"PYTHONPATH": str(place), "NODE_PATH": str(place / "node_modules")}
    jdbc = f"jdbc:postgresql://{where}&user=root&password={info['password']}"
    commands = {
        "psql": ["sh", "-c", _PSQL],
        **{name: [sys.executable, _HERE / "with_python.py", name] for name in ("psycopg", "asyncpg")},
        "node-postgres": ["node", _HERE / "with_pg.cjs"],
        "JDBC": ["java", "-cp", _JDBC, _HERE / "WithJdbc.java", jdbc],
        "pgx": [place / "with_pgx"],
    }

    def commit():
        lines = {f"{name}-{len(done)}": driver for name, driver in drivers.items()}
        for line, driver in lines.items():
            print(line, file=driver.stdin, flush=True)
        assert [driver.stdout.readline() for driver in lines.values()] == [f"{line} narrow a\n" for line in lines]
        done.extend(lines)
        return len(done)

    with contextlib.ExitStack() as stack:
        streams = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "env": environment}
        drivers = {name: stack.enter_context(subprocess.Popen(command, **streams)) for name, command in commands.items()}
        for driver in drivers.values():
            stack.callback(driver.kill)
        commit()
        yield commit


def test_a_slow_reader_may_ask_for_new_tls_keys(project):
    info = conninfo_to_dict(project.root)
    url = f"jdbc:postgresql://127.0.0.1:{info['port']}/neondb?sslmode=require&options=endpoint%3D{project.endpoint_id}"
    copy = "copy (select repeat('x', 1000) from generate_series(1, 60000)) to stdout"
    command = ["java", "-cp", _JDBC, _HERE / "KeyUpdates.java", f"{url}&user=root&password={info['password']}", copy]
    assert subprocess.check_output(command, text=True, timeout=300) == "60000\n"


def _check(project, step):
    assert [str(step())] * 2 == project.sql("select count(*) || ' ' || count(distinct name) from steps").split()


@pytest.mark.parametrize("event", ["suspend", "crash", "lose_host"])
def test_idle_drivers(project, step, event):
    getattr(project, event)()
    _check(project, step)


@pytest.mark.parametrize("event", ["suspend", "restart", "resize", "switch_over", "drain_host", "replace_proxy"])
def test_busy_drivers(project, step, event):
    with ThreadPoolExecutor(1) as thread:
        happening = thread.submit(getattr(project, event))
        while not happening.done():
            step()
        happening.result()
    _check(project, step)
