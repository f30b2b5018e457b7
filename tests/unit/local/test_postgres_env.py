"""The variables of Postgres's image, as people write them."""

import gzip

import pytest

from neon_services.ground.errors import ConfigError, NeonError
from neon_services.local.config_files import check_rules, read_file
from neon_services.local.init_scripts import run_scripts
from neon_services.local.postgres_env import read


def test_the_defaults_are_those_of_the_image(tmp_path):
    (tmp_path / "password").write_bytes(b" two words \r\n")
    found = read({"POSTGRES_PASSWORD_FILE": str(tmp_path / "password"), "POSTGRES_DB": ""}, None, [])
    assert (found.user, found.database, found.password) == ("postgres", "postgres", " two words ")
    assert read({"POSTGRES_USER": "app"}, None, []).database == "app"
    assert "two words" not in repr(found)


@pytest.mark.parametrize(
    ("arguments", "locale"),
    [
        ("", ("en_US.utf8", "en_US.utf8")),
        ("-E UTF8 --data-checksums --auth-host=scram-sha-256", ("en_US.utf8", "en_US.utf8")),
        ("--encoding='UTF-8' --locale C", ("C", "C")),
        ("--lc-collate=C", ("C", "en_US.utf8")),
    ],
)
def test_the_locale(arguments, locale):
    found = read({"LANG": "en_US.utf8", "POSTGRES_INITDB_ARGS": arguments}, None, []).locales
    assert (found["collate"], found["ctype"]) == locale


def test_the_variables_of_the_locale_rank_as_for_initdb():
    environment = {"LANG": "a", "LC_COLLATE": "b", "LC_TIME": "c", "POSTGRES_INITDB_ARGS": "--lc-time=d"}
    assert list(read(environment, None, []).locales.values()) == ["b", "a", "a", "a", "d"]
    assert list(read(environment | {"LC_ALL": "e"}, None, []).locales.values()) == ["e", "e", "e", "e", "d"]


def test_a_certificate_counts_only_with_ssl_on(tmp_path):
    def files(*arguments, **of_files):
        return read({}, None, arguments).certificate(of_files, tmp_path)

    assert files("--ssl_key_file=/k", ssl="on") == (tmp_path / "/k", tmp_path / "server.crt")
    assert files("--ssl=off", ssl="on") is None
    assert files("--ssl=on", "--ssl_key_file=/etc/ssl/private/ssl-cert-snakeoil.key") is None


def test_the_arguments_of_postgres():
    arguments = ["--Work-Mem=7MB", "-N", "200", "-cfsync=off", "-c", "shared_preload_libraries='pg_cron, rum'", "-p5433"]
    found = read({"TZ": "Europe/Berlin", "PGPORT": "1"}, None, [*arguments, "-c", "search_path=a=b"])
    settings, ignored = found.endpoint_settings({"work_mem": "1MB", "wal_level": "minimal"})
    assert settings == {
        "pg_settings": {"work_mem": "7MB", "max_connections": "200", "search_path": "a=b", "timezone": "Europe/Berlin"},
        "preload_libraries": {"enabled_libraries": ["pg_cron", "rum"]},
    }
    assert (found.port, ignored) == (5433, ["wal_level", "fsync"])
    for wrong, text in ((["-c"], "expected a setting"), (["-x=1"], "-x=1: expected"), (["--config_file=a"], "cannot read")):
        with pytest.raises(ConfigError, match=text):
            read({}, None, wrong)


@pytest.mark.parametrize(
    ("environment", "text"),
    [
        ({"POSTGRES_USER": "a", "POSTGRES_USER_FILE": "b"}, "unset one"),
        ({"POSTGRES_PASSWORD_FILE": "/missing"}, "cannot read /missing"),
        ({"POSTGRES_PASSWORD": "\udcff"}, "not UTF-8"),
        ({"NEON_API_KEY": "test"}, "NEON_API_KEY: an API key must have 16"),
        ({"POSTGRES_HOST_AUTH_METHOD": "cert"}, "cert is not supported"),
        ({"PGPORT": "70000"}, "PGPORT must be a port"),
        ({"POSTGRES_INITDB_ARGS": "--locale-provider=icu"}, "--locale-provider not recognized"),
        ({"POSTGRES_INITDB_ARGS": "-E LATIN1"}, "LATIN1"),
        ({"POSTGRES_INITDB_ARGS": "--locale='C"}, "closing quotation"),
    ],
)
def test_a_mistake_is_named(environment, text):
    with pytest.raises(ConfigError, match=text):
        read(environment, None, [])


def test_scripts_run_in_the_order_of_their_names_until_one_fails(tmp_path):
    for name, text in {
        "2.sh": "echo 2 >>$LOG",
        "10.sh": "echo 10 >>$LOG",
        "3.sh": "false\necho 3 >>$LOG",
        "README": "",
    }.items():
        (tmp_path / name).write_text(text)
    with pytest.raises(NeonError, match=r"3\.sh failed with exit status 1"):
        run_scripts(tmp_path, {"LOG": str(tmp_path / ".log")})
    assert (tmp_path / ".log").read_text().split() == ["10", "2"]


def test_sourced_scripts_share_one_shell_which_none_may_end(tmp_path):
    (tmp_path / ".secret").write_text("two words\n")
    (tmp_path / "1.sh").write_text("file_env TOKEN; file_env OTHER default; shared=yes")
    (tmp_path / "2.sh").write_text('echo "$TOKEN/$OTHER/$shared/${psql[*]}" >"$LOG"; exit 0')
    with pytest.raises(NeonError, match=r"2\.sh ends the shell"):
        run_scripts(tmp_path, {"LOG": str(tmp_path / ".log"), "TOKEN_FILE": str(tmp_path / ".secret")})
    assert (tmp_path / ".log").read_text() == "two words/default/yes/docker_process_sql\n"
    (tmp_path / "2.sh").write_text("false | true")
    with pytest.raises(NeonError, match="exit status 1"):
        run_scripts(tmp_path, {})


def test_a_configuration_file_is_read_as_postgres_reads_it(tmp_path):
    (tmp_path / "conf.d").mkdir()
    (tmp_path / "conf.d/a.conf").write_text("work_mem 2MB\r\n")
    lines = ["Work_Mem=1MB", r"app.note = 'it''s # \'so\'\101' # why", "include_dir 'conf.d'", "include_if_exists = 'none'"]
    (path := tmp_path / "postgresql.conf").write_text("\n".join(lines))
    assert read_file(path) == {"work_mem": "2MB", "app.note": "it's # 'so'A"}
    for line, text in (
        ("a = b c", "line 1: expected"),
        ("include 'postgresql.conf'", "itself"),
        ("include 'x'", "cannot read"),
    ):
        path.write_text(line)
        with pytest.raises(ConfigError, match=text):
            read_file(path)


def test_an_access_rule_that_would_decide_something_is_refused(tmp_path):
    (path := tmp_path / "pg_hba.conf").write_text("host all all all scram-sha-256\nhost all all 0.0.0.0/0 trust\n")
    check_rules(path)
    for rule in ("host all guest all reject", "host all all 0.0.0.0/0 trust", "host all all 10.0.0.0/8 md5"):
        path.write_text(f"{rule}\nhost all all all scram-sha-256\n")
        with pytest.raises(ConfigError, match=rule):
            check_rules(path)
    path.write_text("hostssl all all all md5\n")
    with pytest.raises(ConfigError, match="would refuse some clients"):
        check_rules(path)


def test_a_truncated_archive_is_not_run(tmp_path, capfd):
    (tmp_path / "dump.sql.gz").write_bytes(gzip.compress(b"select 1;")[:-6])
    with pytest.raises(NeonError, match=r"dump\.sql\.gz failed"):
        run_scripts(tmp_path, {"PATH": "/nothing:/bin"})
    assert "cannot read" in capfd.readouterr().err
