"""docs/start/container.md as written, and what a container must do beyond that."""

import json
import re
import socket
import subprocess
import sys

import psycopg
import pytest
import yaml

from module_utils.neon_majors import NEWEST_RELEASED
from neon_services.local.certificates import Authority
from neon_services.local.services import http
from tests.clients import INSTALLED, install_neonctl
from tests.container import EARLIER_IMAGES, NEWEST_IMAGE
from tests.harness.manual import REPOSITORY, documented, example_files
from tests.harness.manual.shell import Shell
from tests.harness.manual.transcript import transcript
from tests.harness.waiting import wait_until
from tests.support.local_support import execute

PAGE = "start/container.md"
KEY = "my-key-for-development"
PUBLISHED = ("--publish=127.0.0.1:15432:5432", "--publish=127.0.0.1:14480:4480")
URL = "postgresql://postgres:secret@localhost:15432/postgres"


def podman(*arguments, status=0):
    done = subprocess.run(["podman", *arguments], text=True, capture_output=True, timeout=300)
    assert done.returncode == status, done.stdout + done.stderr
    return done.stdout + (done.stderr if status else "")


def run(*options, image="neon-local", command=()):
    podman("run", "--detach", "--name=db", "--env=POSTGRES_PASSWORD=secret", *PUBLISHED, *options, image, *command)


def wait_healthy():
    def is_healthy():
        assert podman("inspect", "--format={{.State.Running}}", "db") == "true\n", podman("logs", "db")
        return subprocess.run(["podman", "healthcheck", "run", "db"], capture_output=True).returncode == 0

    wait_until(is_healthy, "the health check", 180)


@pytest.fixture(autouse=True)
def nothing_left():
    if [name for _, name in socket.if_nameindex() if not name.startswith(("lo", "podman", "veth"))]:
        pytest.fail("containers get no network: run python -m tests.container pytest tests/container", pytrace=False)
    yield
    podman("rm", "--all", "--force", "--time=0")
    podman("volume", "rm", "--all")
    podman("network", "prune", "--force")


@pytest.fixture
def shell(tmp_path):
    made = Shell(tmp_path, HOME=str(tmp_path), DO_NOT_TRACK="1", PYTHONPATH=str(INSTALLED / "containers"))
    # Podman complains that no systemd schedules the health check.
    made.install("docker", "sh", "-c", 'podman "$@" 2>errors; status=$?; grep -v systemd errors >&2; exit $status', "docker")
    install_neonctl(made)
    for page in (PAGE, "guides/pytest.md"):
        for name, text in example_files(page).items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)
    return made


def test_the_page(shell, tmp_path):
    transcript("start/container.md", shell)
    log = shell.run(documented("docker logs db"))
    assert "http://localhost:4480/" in log and not re.search(f"napi_|{KEY}|secret", log)
    (tmp_path / "node_modules/@neondatabase").symlink_to(INSTALLED / "orms/node_modules/@neondatabase")
    (tmp_path / "node_modules/ws").symlink_to(INSTALLED / "orms/node_modules/ws")
    assert shell.run("node --experimental-websocket serverless.mjs").splitlines() == ["[ { count: '1' } ]"] * 2
    shell.environment |= {"NEON_API_HOST": "http://localhost:4480/api/v2", "NEON_API_KEY": KEY}
    assert execute(shell.run(documented("neonctl connection-string")).strip() + "&hostaddr=127.0.0.1", "table notes") == [(1,)]


def test_the_tutorial_works_inside(shell):
    as_shown = ("POSTGRES_USER=neondb_owner", "POSTGRES_PASSWORD=npg_secret", "POSTGRES_DB=neondb", f"NEON_API_KEY={KEY}")
    run(*(f"--env={variable}" for variable in as_shown))
    wait_healthy()
    shell.environment |= {"NEON_API_HOST": "http://127.0.0.1:14480/api/v2", "NEON_API_KEY": KEY}
    shell.install("psql", "podman", "exec", "db", "psql")
    shell.install("neon-admin", "sh", "-c", 'podman exec db "$0" "$@" 2>>progress', "neon-admin")
    transcript("start/tutorial.md", shell, "DATABASE_URL=$(neonctl connection-string)")


def test_any_user_runs_it_without_privileges_and_no_stop_loses_a_commit(tmp_path):
    (tmp_path / "1.sql").write_text("create table t (how text); create extension vector; select pg_sleep(3)")
    (tmp_path / "2.sh").write_text("""psql -U "$POSTGRES_USER" -c "insert into t values ('a script')" """)
    tmp_path.chmod(0o755)
    limits = ("--user=4711:4711", "--passwd=false", "--cap-drop=all", "--security-opt=no-new-privileges", "--read-only")
    run(*limits, "--volume=db:/var/lib/postgresql/data", f"--volume={tmp_path}:/docker-entrypoint-initdb.d:ro")
    wait_healthy()
    assert podman("exec", "db", "psql", "-U", "postgres", "-Atc", "table t") == "a script\n"
    assert execute(URL, "select 'a' < 'B'") == [(True,)], "the image of Postgres sorts by en_US.utf8"
    for how, end in (("SIGKILL", "kill"), ("SIGTERM", "stop")):
        with psycopg.connect(URL, autocommit=True) as session:
            session.execute("insert into t values (%s)", [how])
            podman(end, *(["--time=120"] if end == "stop" else []), "db")
        assert podman("wait", "db") == ("0\n" if end == "stop" else "137\n")
        podman("start", "db")
        wait_healthy()
    assert execute(URL, "table t") == [("a script",), ("SIGKILL",), ("SIGTERM",)]
    assert podman("run", "--rm", "neon-local", "sh", "-c", "command -v cc gcc clang make || true") == ""


def test_the_plugin_and_the_console_work_on_other_ports_and_from_another_container(shell):
    podman("network", "create", "application")
    run("--network=application", f"--env=NEON_API_KEY={KEY}", command=("postgres", "-c", "fsync=off", "-c", "work_mem=7MB"))
    wait_healthy()
    shell.environment |= {"NEON_API_HOST": "http://127.0.0.1:14480/api/v2", "NEON_API_KEY": KEY, "NEON_PUBLIC_PORT": "15432"}
    assert "3 passed" in shell.run("pytest -q test_orders.py")
    beside = ("run", "--rm", "--network=application", "neon-local")
    assert podman(*beside, "psql", "postgresql://postgres:secret@db/postgres", "-Atc", "show work_mem") == "7MB\n"
    refused = podman(*beside, "psql", "postgresql://postgres:endpoint%3Dep-a-1%3Bsecret@db/postgres", status=2)
    assert "password authentication failed" in refused and "ROLE.branch=NAME" in refused
    log_in = f"""
import json, urllib.request as web
browser = web.build_opener(web.HTTPCookieProcessor())
assert b'<html' in browser.open('http://db:4480/').read()
session = json.load(browser.open(web.Request('http://db:4480/api/v2/session', b'', {{'Authorization': 'Bearer {KEY}'}})))
listing = web.Request('http://db:4480/api/v2/projects', None, {{'X-CSRF-Token': session['csrf_token']}})
print(browser.open(listing).read().decode())
"""
    assert [project["name"] for project in json.loads(podman(*beside, "python3", "-c", log_in))["projects"]] == ["local"]


def test_the_undo_and_the_connection_strings_of_the_api_work_inside(shell, tmp_path):
    (tmp_path / "create.sql").write_text("create table users as select 1 as id, 'pro' as plan")
    (tmp_path / "Seed.sql").write_text("update users set plan = 'free'")  # in the locale's order, it comes second
    tmp_path.chmod(0o755)
    volume = f"--volume={tmp_path}:/docker-entrypoint-initdb.d:ro"
    run(
        f"--env=NEON_API_KEY={KEY}", volume, "--entrypoint=docker-entrypoint.sh", command=("postgres", "-c", "app.region=north")
    )
    wait_healthy()
    logs = subprocess.run(["podman", "logs", "db"], capture_output=True, text=True)
    assert [text.count("is ready to accept connections") for text in (logs.stdout, logs.stderr)] == [1, 1]
    listed = podman("exec", "db", *documented("neon-admin --local transactions local --table users").split())
    podman("exec", "db", "neon-admin", "--local", "undo", "local", re.search(r"(?m)^(\S+) .*1 updated", listed)[1], "--apply")
    execute(URL, "create database app")
    api = "http://127.0.0.1:14480/api/v2/projects"
    api += "/" + http("GET", api, token=KEY)["projects"][0]["id"]
    made = http("POST", f"{api}/branches", {"branch": {"name": "dev"}, "endpoints": [{"type": "read_write"}]}, token=KEY)
    query = "select plan, current_setting('app.region'), current_setting('neon.branch_id'), to_char(1, 'FML9') from users"
    uri = made["connection_uris"][0]["connection_uri"].replace("/app?", "/postgres?")
    assert podman("exec", "db", "psql", uri, "-Atc", query) == f"pro|north|{made['branch']['id']}|$1\n"
    (tmp_path / "without_options.py").write_text(
        "import asyncio, sys, sqlalchemy.ext.asyncio as alchemy\n"
        "async def main():\n"
        "    async with alchemy.create_async_engine(sys.argv[1]).connect() as session:\n"
        "        print((await session.exec_driver_sql(\"select current_setting('neon.branch_id')\")).scalar())\n"
        "asyncio.run(main())\n"
    )
    of_asyncpg = URL.replace("postgresql://postgres", "postgresql+asyncpg://postgres.branch=dev")
    assert shell.run(f"python without_options.py {of_asyncpg}").strip() == made["branch"]["id"]
    assert "(PostgreSQL) 17" in podman("run", "--rm", "neon-local", "--version")


def test_a_wrong_start_says_why_and_leaves_the_volume_alone(tmp_path):
    small = "--tmpfs=/var/lib/postgresql/data:size=64m"
    assert "use a larger volume" in podman("run", "--rm", "--env=POSTGRES_PASSWORD=secret", small, "neon-local", status=2)
    assert "--user postgres" in podman("run", "--rm", "--cap-drop=all", "neon-local", status=2)
    assert "mount a volume" in podman("run", "--rm", "--read-only", "--user=postgres", "neon-local", status=2)
    assert "POSTGRES_PASSWORD is not set" in podman("run", "--rm", "neon-local", status=2)
    (tmp_path / "PG_VERSION").write_text("17\n")
    tmp_path.chmod(0o777)
    volume = f"--volume={tmp_path}:/var/lib/postgresql/data"
    assert "pg_dump" in podman("run", "--rm", "--env=POSTGRES_PASSWORD=secret", volume, "neon-local", status=2)
    assert [path.name for path in tmp_path.iterdir()] == ["PG_VERSION"]


def test_the_data_is_where_pgdata_says_also_in_a_directory_of_root(tmp_path):
    for number in (1, 2):
        run("--env=PGDATA=/data/postgres", f"--volume={tmp_path}:/data/postgres")
        wait_healthy()
        podman("exec", "db", "psql", "-U", "postgres", "-c", f"create table t{number} ()")
        assert execute(URL, "select count(*) from pg_tables where schemaname = 'public'") == [(number,)]
        assert podman("top", "db", "user").split().count("root") == 1, "only the first process, which passes signals on"
        podman("rm", "--force", "db")


@pytest.mark.parametrize("image", EARLIER_IMAGES.values())
def test_the_volume_of_an_earlier_image_opens_after_a_kill(shell, image):
    options = ("--volume=db:/var/lib/postgresql/data", f"--env=NEON_API_KEY={KEY}")
    shell.environment |= {"NEON_API_HOST": "http://127.0.0.1:14480/api/v2", "NEON_API_KEY": KEY}
    run(*options, image=image)
    wait_healthy()
    execute(URL, "create table t as select generate_series(1, 10000) n")
    shell.run("neonctl branches create --name half")
    on_branch = f"{URL}?options=branch%3Dhalf"
    execute(on_branch, "delete from t where n > 5000")
    podman("rm", "--force", "--time=0", "db")

    run(*options)
    wait_healthy()
    for url, rows in ((URL, 10000), (on_branch, 5000)):
        execute(url, "insert into t values (0)")
        assert execute(url, "select count(*), sum(n) from t") == [(rows + 1, rows * (rows + 1) // 2)]
    shell.run("neonctl branches create --name later")
    assert execute(f"{URL}?options=branch%3Dlater", "select count(*) from t") == [(10001,)]


def test_the_image_of_the_newest_major_has_jit_and_pgvector():
    run(image=NEWEST_IMAGE)
    wait_healthy()
    execute(URL, "create extension vector")
    facts = "select current_setting('server_version_num')::int / 10000, pg_jit_available(), vector_dims('[1, 2]'::vector)"
    assert execute(URL, facts) == [(NEWEST_RELEASED, True, 2)]


def test_an_image_of_another_major_names_the_fix_and_leaves_the_volume_alone():
    volume = "--volume=db:/var/lib/postgresql/data"
    run(volume)
    wait_healthy()
    execute(URL, "create table t as select 7 as n")
    podman("rm", "--force", "--time=0", "db")
    assert "'make image MAJOR=17'" in podman("run", "--rm", volume, NEWEST_IMAGE, status=2)
    run(volume)
    wait_healthy()
    assert execute(URL, "table t") == [(7,)]


@pytest.mark.parametrize("major", ["14", "18.6", "17 18"])
def test_an_unsupported_major_is_refused_before_the_build(major):
    done = subprocess.run(["make", "image", f"MAJOR={major}", "ENGINE=false"], cwd=REPOSITORY, text=True, capture_output=True)
    assert (
        done.returncode and f"MAJOR is '{major}', which is not a supported major of Postgres: choose one of 15" in done.stderr
    )


def test_each_container_has_its_own_secrets_and_identifiers():
    files = ["api-key", "tokens/signing.pem", "tls/server.key", "control_plane/password.key"]
    facts = "select system_identifier, current_setting('neon.tenant_id'), current_setting('neon.timeline_id'), rolpassword"
    seen = []
    for _ in range(2):
        run()
        wait_healthy()
        seen += execute(URL, f"{facts} from pg_control_system(), pg_authid where rolname = 'postgres'")[0]
        seen += [podman("exec", "db", "cat", f"/var/lib/postgresql/data/neon/{name}") for name in files]
        podman("rm", "--force", "--time=0", "db")
    assert len(set(seen)) == 16


def test_it_stops_also_in_its_first_moment():
    run()
    podman("stop", "--time=120", "db")
    assert podman("wait", "db") != "137\n"


def test_compose(shell):
    shell.environment["POSTGRES_PASSWORD"] = "secret"
    shell.run(f"{sys.executable} -m podman_compose --in-pod=false --file {REPOSITORY}/compose.yaml up --detach --no-build")
    url = "postgresql://app:secret@localhost:5432/app"
    assert wait_until(lambda: execute(url, "select current_user"), "the service", 180) == [("app",)]


def test_the_service_of_the_workflow(shell, tmp_path):
    job = yaml.safe_load((tmp_path / ".github/workflows/test.yml").read_text())["jobs"]["test"]
    service = job["services"]["db"]
    options = [f"--env={name}={value}" for name, value in service["env"].items()] + [f"--publish={p}" for p in service["ports"]]
    podman("run", "--detach", "--name=db", *options, service["image"].removeprefix("YOUR_REGISTRY/"))
    wait_healthy()
    assert "(1 row)" in shell.run(job["steps"][0]["run"])


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("pytest -q --noconftest test_with_container.py", "1 passed"),
        ("$INSTALLED/testcontainers-go/with_go", "from the script"),
        ("at=$INSTALLED/testcontainers-java; java -cp $at/target/dependency/'*' $at/WithJava.java", "from the script"),
        ("$INSTALLED/rust-target/debug/with_rust", "from the script"),
    ],
    ids=["python", "go", "java", "rust"],
)
def test_testcontainers(shell, tmp_path, command, expected):
    (tmp_path / "init.sql").write_text("create table notes as select 'from the script' as note")
    Authority(tmp_path).install(tmp_path)
    files = "/tmp/testcontainers-go/postgres"
    (tmp_path / "tls.conf").write_text(
        f"listen_addresses = '*'\nssl = on\nssl_ca_file = '{files}/ca_cert.pem'\n"
        f"ssl_cert_file = '{files}/server.cert'\nssl_key_file = '{files}/server.key'\n"
    )
    engine = tmp_path / "engine"
    shell.environment |= {
        "DOCKER_HOST": f"unix://{engine}",
        "TESTCONTAINERS_RYUK_DISABLED": "true",
        "INSTALLED": str(INSTALLED),
    }
    # There is no default route.
    shell.environment |= {"TESTCONTAINERS_CONNECTION_MODE": "docker_host", "TC_HOST": "localhost"}
    shell.environment |= {"TESTCONTAINERS_HOST_OVERRIDE": "localhost"}
    with shell.background(f"podman system service --time=0 unix://{engine}"):
        wait_until(engine.exists, "podman's API")
        assert expected in shell.run(command)
