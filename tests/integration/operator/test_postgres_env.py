"""``neon-local --postgres-env``: what the container does, without a container."""

import gzip
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import urllib.error
import urllib.request
from urllib.parse import quote

import psycopg
import pytest

from neon_services.local.certificates import Authority
from neon_services.local.init_scripts import run_scripts
from neon_services.local.processes import SCRIPTS, find_marked
from neon_services.local.services import http
from tests.harness.manual import documented
from tests.harness.waiting import wait_until
from tests.support import full_disk
from tests.support.cluster import free_port, installed_major, titled
from tests.support.local_support import execute
from tests.support.local_support import local as local
from tests.support.stock_server import StockServer

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]
PASSWORD = "p@ss:\\ wo\u0308rd\u00a0"  # SASLprep changes its last two parts
KEYS = "the-first-key-of-this-test", "the-second-key-of-this-test"


@pytest.fixture
def port(local, monkeypatch):
    """The port that the documented command will listen on. Its scripts are in ./initdb."""
    number = free_port()
    monkeypatch.chdir(local.data.parent)
    (local.data.parent / "initdb").mkdir()
    for name, value in {"POSTGRES_PASSWORD": PASSWORD, "PGPORT": str(number), "LANG": "C.UTF-8"}.items():
        monkeypatch.setenv(name, value)
    local.argv += shlex.split(documented("POSTGRES_PASSWORD=secret neon-local"))[2:]
    return number


def connect_string(port, user="postgres", database="postgres", options=""):
    return f"postgresql://{user}:{quote(PASSWORD, safe='')}@127.0.0.1:{port}/{database}?options={quote(options)}"


def refusal(argv, status=2):
    done = subprocess.run(argv, capture_output=True, text=True, timeout=120)
    assert done.returncode == status and "Traceback" not in done.stderr, done.stderr
    return done.stderr


def stop(local):
    local.signal(signal.SIGTERM)
    assert local.wait() == 0, local.text


def web_of(local):
    return re.search(r"NEON_API_HOST is (http://\S+)/api/v2", local.text)[1]


def test_a_plain_connection_string_reaches_main_and_a_name_reaches_its_branch(local, port, monkeypatch):
    monkeypatch.setenv("POSTGRES_USER", "app")
    monkeypatch.setenv("NEON_API_KEY", KEYS[0])
    (local.data.parent / "initdb/1.sql.gz").write_bytes(gzip.compress(b"create table t (n int); select pg_sleep(1)"))
    (local.data.parent / "initdb/2.sh").write_text('psql -d "$POSTGRES_DB" -c "insert into t values (1)"')
    main = connect_string(port, "app", "app")
    local.launch()
    wait_until(lambda: socket.create_connection(("127.0.0.1", port)).close() is None, "the port to open", 120)
    assert execute(main, "select n, current_setting('is_superuser'), current_setting('max_connections') from t") == [
        (1, "on", "200")
    ]
    wait_until(lambda: "NEON_API_HOST" in local.text, "its description")
    assert local.text.count("database system is ready to accept connections") == 2

    api = f"{web_of(local)}/api/v2/projects"
    api += "/" + http("GET", api, token=KEYS[0])["projects"][0]["id"]
    wish = {"branch": {"name": "fix ä\\1"}, "endpoints": [{"type": "read_write"}]}
    made = http("POST", f"{api}/branches", wish, token=KEYS[0])
    assert made["connection_uris"][0]["connection_parameters"]["password"] == PASSWORD
    branch = connect_string(port, "app", "app", "branch=fix\\ ä\\\\1 -c work_mem=7MB")
    execute(branch, "update t set n = 2")
    by_role = connect_string(port, quote("app.branch=fix ä\\1"), "postgres")
    assert subprocess.check_output(["psql", "-XqAt", by_role, "-c", "\\connect app", "-c", "table t"], text=True) == "2\n"
    assert execute(branch, "select n, current_setting('work_mem') from t") == [(2, "7MB")]
    for url, expected in ((main, "1"), (branch, "2")):
        request = urllib.request.Request(f"{web_of(local)}/sql", b'{"query": "table t"}', {"Neon-Connection-String": url})
        assert str(json.load(urllib.request.urlopen(request))["rows"][0]["n"]) == expected

    assert [log.name for log in local.data.glob("safekeeper*.log")] == ["safekeeper1.log"]
    status = subprocess.run([SCRIPTS / "neon-admin", "--data", local.data, "status"], capture_output=True, text=True)
    assert status.returncode == 0, status.stdout + status.stderr

    http("POST", f"{api}/branches", {"branch": {"name": "bare"}}, token=KEYS[0])
    both = f"branch=main endpoint={made['endpoints'][0]['id']}"
    for options, text in (("branch=fix", "no branch 'fix'"), ("branch=bare", "has no endpoint"), (both, "both a branch and")):
        with pytest.raises(psycopg.OperationalError, match=text):
            execute(connect_string(port, "app", "app", options), "select")
    assert psycopg.pq.PGconn.ping(main.encode()) == psycopg.pq.Ping.OK
    assert psycopg.pq.PGconn.ping(connect_string(port, options="branch=bare").encode()) == psycopg.pq.Ping.REJECT
    assert psycopg.pq.PGconn.ping(f"host=127.0.0.1 port={port} options=branch=bare".encode()) == psycopg.pq.Ping.REJECT
    stop(local)

    for name, value in (("POSTGRES_PASSWORD", "ignored"), ("NEON_API_KEY", KEYS[1])):
        monkeypatch.setenv(name, value)
    local.argv[-1] = "max_connections=150"
    local.start()
    assert execute(main, "select n, current_setting('max_connections') from t") == [(1, "150")]
    assert http("GET", f"{web_of(local)}/api/v2/projects", token=KEYS[1])["projects"]
    with pytest.raises(urllib.error.HTTPError, match="401"):
        http("GET", f"{web_of(local)}/api/v2/projects", token=KEYS[0])
    stop(local)

    local.argv = local.argv[: local.argv.index("--postgres-env")]
    local.start()
    assert execute(branch, "table t") == [(2,)]


def test_after_a_failed_script_the_next_start_begins_with_an_empty_database(local, port):
    script = local.data.parent / "initdb/1.sql"
    script.write_text("create table t as select 1 as n; select 1 / 0")
    assert "1.sql failed" in refusal(local.argv, status=1)
    assert "has not finished" in refusal(local.argv[: local.argv.index("--postgres-env")])
    script.write_text("create table t as select 2 as n")
    local.start()
    assert execute(connect_string(port), "table t") == [(2,)]
    assert execute(connect_string(port), "select relname from pg_stat_user_tables") == [("t",)]


def test_scripts_log_in_as_any_role_and_their_settings_apply(local, port):
    scripts = local.data.parent / "initdb"
    (scripts / "1.sql").write_text(
        "create role web login; alter role postgres password 'changed'; alter system set max_locks_per_transaction = 77"
    )
    (scripts / "2.sh").write_text(
        "docker_process_sql <<<'grant create on schema public to web'; psql -U web -d postgres -c 'create table t ()'"
    )
    local.start()
    url = f"postgresql://postgres:changed@127.0.0.1:{port}/postgres"
    assert execute(
        url, "select tableowner, current_setting('max_locks_per_transaction') from pg_tables where tablename = 't'"
    ) == [("web", "77")]
    assert execute(url, "select from pg_hba_file_rules where auth_method = 'trust'") == []
    execute(url, "do $$ begin raise warning 'it is in the output'; end $$")
    wait_until(lambda: "WARNING:  it is in the output" in local.text, "the log of Postgres")


def test_what_scripts_change_in_the_servers_own_files_ranks_as_on_stock_postgres(local, port):
    (files := local.data.parent / "tls").mkdir()
    (authority := Authority(files)).install(files)
    (script := local.data.parent / "initdb/1.sh").write_text(
        """sed -i '1i host all r all reject' $(psql -Atc 'show hba_file')"""
    )
    local.argv += ["-c", "default_transaction_read_only=on"]
    assert "'host all r all reject' is not supported" in refusal(local.argv)
    altered = {"max_connections": 50, "ssl": "on", "ssl_cert_file": files / "server.crt", "ssl_key_file": files / "server.key"}
    script.write_text(
        "".join(f"psql -c \"alter system set {name} = '{value}'\"\n" for name, value in altered.items())
        + "echo random_page_cost=1.3 >>$(psql -Atc 'show config_file')\n"
        + "sed -i \"s|^timezone = .*|timezone = 'Asia/Tokyo'|\" $PGDATA/postgresql.conf"
    )
    local.start()
    url = f"{connect_string(port)}&sslmode=verify-full&sslrootcert={authority.ca_file}"
    shown = [execute(url, f"show {name}")[0][0] for name in ("max_connections", "random_page_cost", "timezone")]
    assert shown == ["200", "1.3", "Asia/Tokyo"]


_SCRIPTS = {
    "10-roles.sh": """
psql -v ON_ERROR_STOP=1 -U postgres -c 'create role billing login superuser' -c 'create database billing owner billing'
psql -v ON_ERROR_STOP=1 -U billing -c 'create table invoices as select 1 as id'
sed -i 's/^max_connections = 100/max_connections = 77/' "$PGDATA/postgresql.conf"
printf '%s\\n' "statement_timeout = 7s" "app.region = 'north'" >>"$PGDATA/postgresql.conf"
table=seeded
""",
    "20-seed.sh": '''"${psql[@]}" <<<"create table $table as select 2 as id"''',
    "30-more.sql": "insert into seeded values (3); \\connect postgres\ncreate table prices (id int primary key, cents int)",
    "40-more.sql": "\\connect postgres\ninsert into prices values (1, 500); create table sales as select 500 as cents",
}
_SETTINGS = "max_connections statement_timeout app.region datestyle lc_monetary default_text_search_config"


def dumps(host, port):
    """The databases' dumps, and the settings that the scripts and initdb have chosen."""
    login = f"host={host} port={port} user=postgres"
    environment, texts = os.environ | {"PGPASSWORD": PASSWORD}, []
    for database in ("postgres", "app", "billing"):
        text = subprocess.check_output(["pg_dump", f"{login} dbname={database}"], env=environment, text=True)
        texts.append(re.sub(r"(?m)^\\(un)?restrict .*", "", text))
    shown = [f"--command=show {name}" for name in _SETTINGS.split()]
    return [*texts, subprocess.check_output(["psql", "-XAt", login, *shown], env=environment, text=True)]


def test_scripts_and_the_restore_of_pg_dumpall_give_what_they_give_on_stock_postgres(local, port, monkeypatch):
    monkeypatch.setenv("POSTGRES_DB", "app")
    for name, text in _SCRIPTS.items():
        (local.data.parent / "initdb" / name).write_text(text)
    local.argv[-1:] = ["wal_level=minimal", "-c", "max_wal_senders=0"]
    local.start()
    stock = StockServer(local.data.parent / "stock", installed_major())
    try:
        stock.initialise()
        stock.start()
        stock.query("create role postgres login superuser")
        stock.query("create database app owner postgres")
        of_stock = {"PGHOST": "127.0.0.1", "PGPORT": str(stock.port), "PGDATA": str(stock.pgdata), "POSTGRES_USER": "postgres"}
        run_scripts(local.data.parent / "initdb", os.environ | of_stock)
        stock.stop()
        stock.start()
        expected = dumps("127.0.0.1", stock.port)
    finally:
        stock.destroy()
    assert dumps("127.0.0.1", port) == expected and "wal_level has no effect" in local.text

    url = connect_string(port)
    script = subprocess.check_output(
        ["pg_dumpall", "--clean", "--if-exists", "--dbname", url], env=os.environ | {"PGPASSWORD": PASSWORD}
    )
    execute(url, "update prices set cents = 0; create table later ()")
    execute(connect_string(port, database="app"), "delete from seeded")
    subprocess.run(["psql", "-Xq", url], input=script, check=True, capture_output=True)
    assert dumps("127.0.0.1", port) == expected
    stop(local)
    local.start()
    assert dumps("127.0.0.1", port) == expected
    assert execute(url, "select datname from pg_database where datname ~ 'postgres'") == [("postgres",)]


def test_the_undo_works_in_the_database_postgres(local, port):
    def admin(*arguments):
        return subprocess.check_output([SCRIPTS / "neon-admin", "--data", local.data, *arguments], text=True)

    local.start()
    execute(url := connect_string(port), "create table notes as select 1 as id, 'kept' as note")
    execute(url, "update notes set note = 'lost'")
    admin("undo", "local", re.search(r"(?m)^(\S+) .*1 updated", admin("transactions", "local"))[1], "--apply")
    assert execute(url, "select note from notes") == [("kept",)]


def test_it_listens_beyond_loopback_only_with_a_password(local, port, monkeypatch):
    plain = local.argv[: local.argv.index("--postgres-env")]
    assert "--listen needs a password" in refusal([*plain, "--listen=127.0.0.2"])
    monkeypatch.delenv("POSTGRES_PASSWORD")
    assert "POSTGRES_PASSWORD is not set" in refusal([*local.argv, "--listen=127.0.0.2"])
    monkeypatch.setenv("POSTGRES_PASSWORD", PASSWORD)
    assert "'archive_command' cannot be set" in refusal([*local.argv, "-c", "archive_command=true"])
    local.argv += ["--listen=127.0.0.2"]
    local.start()
    assert execute(connect_string(port).replace("127.0.0.1", "127.0.0.2"), "select current_user") == [("postgres",)]
    with pytest.raises(psycopg.OperationalError, match="no password supplied"):
        execute(f"postgresql://postgres@127.0.0.2:{port}/postgres", "select")


def test_a_directory_that_was_made_without_it_is_left_alone(local, port):
    (local.data / "remote").mkdir(parents=True)
    local.data.chmod(0o777)
    assert "was made without --postgres-env" in refusal(local.argv)


def test_a_health_check_logs_no_failed_login(local, port):
    local.start()
    in_container = os.environ | {"PGHOST": "127.0.0.1", "PGPASSFILE": str(local.data / "pgpass")}
    subprocess.run(["pg_isready", "--username=root"], env=in_container, check=True)
    subprocess.run(
        ["psql", "-Xw", "--username=postgres", "-c", "do $$ begin raise log 'done'; end $$"], env=in_container, check=True
    )
    wait_until(lambda: "LOG:  done" in local.text, "the log of Postgres")
    assert "authentication failed" not in local.text


def test_when_the_only_safekeeper_dies_it_is_named_and_nothing_waits_for_it(local, port):
    local.start()
    (pid,) = titled(find_marked(local.data), b"bin/safekeeper")
    os.kill(pid, signal.SIGKILL)
    assert local.wait() == 1
    assert "error: safekeeper1 was killed by SIGKILL" in local.text and "did not stop" not in local.text


def test_on_a_nearly_full_volume_it_stops_at_once_and_a_start_asks_for_room(local, port):
    local.data.mkdir()
    assert full_disk.mount(local.data, "size=2g", "mode=777")
    try:
        local.start()
        execute(connect_string(port), "create table t as select 1 as n")
        full_disk.fill_nearly(local.data / "filler", leaving=40 << 20)
        wait_until(lambda: "WAL is refused" in (local.data / "safekeeper1.log").read_text(), "the safekeeper's refusal")
        stop(local)
        assert "Postgres stops without a checkpoint" in local.text
        (cache,) = local.data.glob("compute_agent/*/pgdata")
        cache.rename(aside := local.data / "aside")  # a start would take its room
        assert "make room" in refusal(local.argv)
        full_disk.fill(local.data / "rest")
        assert "make room" in refusal(local.argv, status=1)

        # Now only the dead compute's cache fills the volume.
        shutil.rmtree(cache, ignore_errors=True)
        (local.data / "filler").rename(aside.rename(cache) / "filler")
        local.start()
        assert execute(connect_string(port), "update t set n = n + 1 returning n") == [(2,)]
    finally:
        local.close()
        subprocess.run(["umount", "--lazy", local.data], check=True)
