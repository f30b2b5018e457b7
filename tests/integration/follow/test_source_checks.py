"""What is read from a source before it is copied. Stock Postgres parses the files, and is the oracle for versions."""

import asyncio

import pytest

from neon_services.admin.source import Source
from neon_services.compute.catalog.following import _ADVANCE_SEQUENCES
from neon_services.compute.jobs.follow.collation_versions import host_version
from neon_services.ground.errors import NeonError
from neon_services.source.databases import read_databases
from neon_services.source.logins import read_logins
from neon_services.source.sessions import connect
from neon_services.source.settings import read_settings
from tests.support.cluster import installed_major
from tests.support.follow_support import PASSWORD, Refusal, Sources

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]

EVERYBODY = "host all all 0.0.0.0/0 scram-sha-256"
#: Lines of pg_hba.conf, with those of app and dba that they admit.
FILES = [
    (EVERYBODY, "app dba"),
    (f"host all dba all reject; {EVERYBODY}", "app"),
    (f"host all +staff 0.0.0.0/1 reject; host all +staff 128.0.0.0 128.0.0.0 reject; {EVERYBODY}", "app"),
    (f"host all dba 10.0.0.0/8 reject; {EVERYBODY}", "app dba"),
    (f"hostnossl all all all reject; {EVERYBODY}", "app dba"),
    ("hostssl all dba all reject; hostssl all all all md5", "app"),
    (f"host all dba 127.0.0.1/32 md5; host all dba samehost md5; host all dba all reject; {EVERYBODY}", "app"),
    ("host all all 127.0.0.1/32 md5; host shop app 10.1.0.0/16 md5", "app"),
    ("host all dba 127.0.0.1/32 reject; host all all 127.0.0.1/32 md5; host all all ::1/128 md5", "app"),
    ("host replication all all md5; host all app .example.com md5", "app"),
    (f"host all dba all ident; {EVERYBODY}", "app"),
    ("hostssl all dba all scram-sha-256 clientcert=verify-full; hostssl all all all md5", "app"),
    (f"host shop app all reject; {EVERYBODY}", "dba"),
    (f"hostgssenc all dba all reject; {EVERYBODY}", "app dba"),
    ("host sameuser all all md5", ""),
]


@pytest.fixture(scope="module")
def source(whole):
    with Sources(whole.base) as sources:
        made = sources.primary(search_path="v2, public", timezone="Asia/Tokyo", **{"app.region": "eu", "app.unnamed": "1"})
        made.sql("create role staff; create role app login; create role dba superuser login in role staff")
        yield made


def read(source, reader, user="postgres"):
    async def work():
        async with connect({"host": str(source.sockets), "port": source.port, "user": user, "dbname": "shop"}) as session:
            return await reader(session)

    return asyncio.run(work())


@pytest.fixture
def hba(source):
    before = (path := source.pgdata / "pg_hba.conf").read_text()
    yield lambda lines: path.write_text("local all all trust\n" + lines.replace("; ", "\n") + "\n")
    path.write_text(before)


@pytest.mark.parametrize(("lines", "admitted"), FILES)
def test_the_roles_that_pg_hba_admits(source, hba, lines, admitted):
    hba(lines)
    found = read(source, read_logins)
    assert found.is_read and [name for name in found.admitted if name in ("app", "dba")] == admitted.split()


def test_no_role_counts_as_admitted_by_a_file_that_is_unknown(source, hba):
    hba(EVERYBODY)
    found = read(source, read_logins, "app")
    assert (found.admitted, found.undecided, found.is_read) == ([], ["mover"], False)
    hba(f"{EVERYBODY}; host all")
    assert read(source, read_logins).admitted == []


def test_the_servers_settings_are_found_behind_those_of_the_role(source):
    source.sql(
        "alter role mover set timezone = 'UTC'; alter role mover set app.own = 'x'; alter role mover set bytea_output = escape"
    )
    found = read(source, read_settings, "mover")
    expected = {"search_path": "v2, public", "timezone": "Asia/Tokyo", "app.region": "eu", "app.unnamed": "1"}
    assert expected.items() <= found.items() and not {"app.own", "bytea_output"} & found.keys()
    source.sql("create function region() returns text language sql as $$select current_setting('app.region')$$")
    assert read(source, read_settings, "app")["app.region"] == "eu"


def test_collation_versions_are_those_of_postgres(source):
    collations = source.sql(
        "select collprovider::text, colliculocale, collversion from pg_collation where collprovider = 'i'".replace(
            "colliculocale", "colliculocale" if source.major < 17 else "colllocale"
        )
    )
    assert len({version for *_, version in collations}) > 1
    for provider, locale, version in collations:
        assert host_version(source.bin / "postgres", provider, locale) == version


def test_a_host_that_is_not_loopback_must_offer_tls(whole, follow, sources):
    """127.1 leads to loopback, and is not one of its known spellings."""
    source = sources.primary(ssl="off")
    (source.pgdata / "pg_hba.conf").write_text("local all all trust\nhost all,replication mover 127.0.0.1/32 md5\n")
    source.stop()  # a reload could still be under way when the file is written again
    source.start()
    (source.pgdata / "pg_hba.conf").write_text((source.pgdata / "pg_hba.conf").read_text() + "hostssl all all all md5\n")
    assert read(source, read_logins).admitted == ["mover"]
    login = {"host": "127.1", "port": str(source.port), "user": "mover", "password": PASSWORD, "dbname": "shop"}
    with pytest.raises(NeonError, match=r"SSL was required\. Turn on ssl"):
        Source(login).describe()
    assert Source(login | {"sslmode": "prefer"}).describe()["database"] == "shop"
    with pytest.raises(Refusal, match="SSL was required"):
        follow(source, login={"host": "127.1", "sslmode": None, "sslrootcert": ""})
    project = follow(source, login={"sslmode": None, "sslrootcert": ""})
    assert "SSL was required" in project.refused("PATCH", f"{project.path}/follow", {"source": {"host": "127.1"}})[1]
    project.api("PATCH", f"{project.path}/follow", {"source": {"host": "127.1", "sslmode": "disable"}})


def test_only_a_closed_database_counts_as_unknown(source):
    source.sql("create database closed allow_connections false")
    if installed_major() < 19:
        source.sql("alter database shop set standard_conforming_strings = off")
    try:
        login = {"host": str(source.sockets), "port": source.port, "user": "postgres", "dbname": "shop"}
        assert asyncio.run(read_databases(login, with_empty=False))[0] == ["closed.*"]
    finally:
        source.sql("drop database closed", "alter database shop reset all")


def test_a_sequence_that_no_column_owns_is_advanced_past_the_rows(source):
    source.sql("create sequence numbers", "create table bills (id int primary key default nextval('numbers'))")
    source.sql("insert into bills values (7)")
    source.sql(*(statement for (statement,) in source.sql(_ADVANCE_SEQUENCES)))
    assert source.sql("insert into bills default values returning id") == [(8,)]
