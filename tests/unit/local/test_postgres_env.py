"""The variables of Postgres's image, as people write them."""

import gzip

import pytest

from neon_services.ground.errors import ConfigError, NeonError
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
    assert read({"LANG": "en_US.utf8", "POSTGRES_INITDB_ARGS": arguments}, None, []).locale == locale


def test_the_arguments_of_postgres():
    arguments = ["--Work-Mem=7MB", "-N", "200", "-cfsync=off", "-c", "shared_preload_libraries='pg_cron, rum'", "-p5433"]
    found = read({"TZ": "Europe/Berlin", "PGPORT": "1"}, None, [*arguments, "-c", "search_path=a=b"])
    assert found.endpoint_settings == {
        "pg_settings": {"work_mem": "7MB", "max_connections": "200", "search_path": "a=b", "timezone": "Europe/Berlin"},
        "preload_libraries": {"enabled_libraries": ["pg_cron", "rum"]},
    }
    assert (found.port, found.notes) == (5433, ["the setting fsync has no effect here"])
    for wrong, text in ((["-c"], "expected a setting"), (["-x=1"], "-x=1: expected"), (["--config_file=a"], "with -c")):
        with pytest.raises(ConfigError, match=text):
            read({}, None, wrong)


@pytest.mark.parametrize(
    ("environment", "text"),
    [
        ({"POSTGRES_USER": "a", "POSTGRES_USER_FILE": "b"}, "unset one"),
        ({"POSTGRES_PASSWORD_FILE": "/missing"}, "cannot read /missing"),
        ({"POSTGRES_PASSWORD": "\udcff"}, "not UTF-8"),
        ({"NEON_API_KEY": "test"}, "NEON_API_KEY: an API key must have 16"),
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


def test_a_truncated_archive_is_not_run(tmp_path):
    (tmp_path / "dump.sql.gz").write_bytes(gzip.compress(b"select 1;")[:-6])
    with pytest.raises(NeonError, match="cannot run the initial script"):
        run_scripts(tmp_path, {})
