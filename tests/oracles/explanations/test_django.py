"""Django's tests of schema changes: tracing changes no result, and misses no exclusive lock that Postgres has logged."""

import json
import re
import tarfile
from collections import Counter, defaultdict

import pytest

from tests.clients import INSTALLED
from tests.oracles.explanations.applications import Application
from tests.oracles.explanations.explained import Explained, keep
from tests.support.stock_server import StockServer

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]

SETTINGS = """
ENGINE = "django.db.backends.postgresql"
DATABASES = {name: {"ENGINE": ENGINE, "NAME": name} for name in ("default", "other")}
SECRET_KEY, USE_TZ, PASSWORD_HASHERS = "test", False, ["django.contrib.auth.hashers.MD5PasswordHasher"]
"""
RECORDS = """
select xid::text::bigint, record_type, description from pg_get_wal_records_info(%s, pg_current_wal_flush_lsn())
where (resource_manager, record_type) in (
    ('Standby', 'LOCK'), ('Storage', 'CREATE'), ('Transaction', 'COMMIT'), ('LogicalMessage', 'MESSAGE'))"""
ACCESS_EXCLUSIVE, FIRST_USER_OID = 8, 16384


def results(source, directory, conninfo):
    """How often each outcome of each test has occurred."""
    django = Application("wagtail", directory, conninfo)  # for Django's own dependencies
    django.environment["PYTHONPATH"] = f"{source}:{django.environment['PYTHONPATH']}"
    (directory / "on_postgres.py").write_text(SETTINGS)
    options = "--settings=on_postgres", "--parallel=1", "--noinput", "--keepdb", "-v2"
    output = django.run(source / "tests/runtests.py", *options, "schema", "migrations", check=False)
    summary = re.search(r"^Ran (\d+) tests .*\n\n(.*)", output, re.MULTILINE)
    assert summary, output[-4000:]
    print(summary[0])
    return int(summary[1]), summary[2], Counter(re.findall(r"^(?:ERROR|FAIL): .*|(?<=\.\.\. )skipped .*", output, re.MULTILINE))


def exclusive_locks(records):
    """Return Postgres's locks and the traced ones, each as (xid, database, relation), of committed transactions.

    A relation is older than a transaction if another has created its first file. Temporary ones have no such record.
    """
    committed, logged, traced, creators = {}, set(), defaultdict(set), {}
    for xid, kind, description in records:
        if kind == "COMMIT":
            subtransactions = re.search(r"subxacts:([\d ]+)|$", description)[1] or ""
            committed |= dict.fromkeys((xid, *map(int, subtransactions.split())), xid)
        elif kind == "LOCK":
            logged |= {tuple(map(int, lock)) for lock in re.findall(r"xid (\d+) db (\d+) rel (\d+)", description)}
        elif kind == "CREATE" and (file := re.fullmatch(r"base/(\d+)/(\d+)", description)):
            creators[int(file[1]), int(file[2])] = xid
        elif kind == "MESSAGE" and 'prefix "neon-trace"' in description:
            database, _, _, _, *events = json.loads(bytes.fromhex(description.rpartition(":")[2]))
            traced[xid] |= {(database, event[1]) for event in events if (event[0], event[2]) == ("lock", ACCESS_EXCLUSIVE)}
    expected = {
        (committed[xid], database, relation)
        for xid, database, relation in logged
        if xid in committed and relation >= FIRST_USER_OID
        if committed.get(creators.get((database, relation))) not in (None, committed[xid])
    }
    return expected, {(xid, *relation) for xid, relations in traced.items() for relation in relations}


def test_its_results_are_unchanged_and_each_exclusive_lock_is_traced(whole, tmp_path):
    with tarfile.open(next((INSTALLED / "django-source").glob("*.tar.gz"))) as archive:
        archive.extractall(tmp_path, filter="data")
    (source,) = tmp_path.glob("django-*")
    stock = StockServer(whole.base / "django", whole.major)
    stock.initialise(fsync="off")
    stock.start()
    try:
        stock.query("create role app login createdb")
        on_stock = results(source, tmp_path / "stock", f"{stock.uri} user=app")
    finally:
        stock.destroy()

    project = Explained(whole)
    project.configure(autovacuum="off")  # it locks a table to cut off empty pages, which is no migration
    project.add_role("root", superuser=True)
    with project.connect("root") as root:
        root.execute("create extension pg_walinspect")
        root.execute("select pg_create_physical_replication_slot('keeps_wal', true)")
        start = root.execute("select pg_current_wal_flush_lsn()").fetchone()
        on_ours = results(source, tmp_path / "ours", project.conninfo())
        expected, traced = exclusive_locks(root.execute(RECORDS, start))
    keep("django", {"tests": on_ours[:2], "logged": len(expected), "traced": len(traced), "missed": len(expected - traced)})
    assert on_ours == on_stock and on_stock[0] > 900
    assert len(expected) > 1000
    assert expected - traced == set()
    project.purge()
