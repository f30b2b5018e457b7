"""The commands of docs/use/why-slow.md, through the incident and the migration that it describes."""

import json

import pytest

from tests.harness.manual import documented
from tests.harness.manual.shell import Shell
from tests.harness.waiting import wait_until
from tests.support.query_history import read, waiting

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]

_SHOP = """
create table users (id serial primary key, email text, fax text);
create table items (id int primary key, sku text);
create table orders (id int primary key, total int, address text);
insert into items select g, 'A-' || g from generate_series(1, 200000) g;
insert into orders select g, g, repeat('x', 600) from generate_series(1, 200000) g;
create index items_sku on items (sku);
analyze
"""
_WORK = [
    "INSERT INTO users (email, fax) VALUES ('a', 'b')",
    "SELECT * FROM items WHERE sku = 'A-1001'",
    "SELECT address FROM orders WHERE id = 7",
    "UPDATE orders SET address = 'here' WHERE id = 7",
]


@pytest.fixture
def shop(new_project):
    (project := new_project()).sql(_SHOP, *_WORK * 50)
    return project


@pytest.fixture
def shell(whole, shop, tmp_path):
    key = shop.api("POST", "/api_keys", {"key_name": "laptop", "project_id": shop.id, "role": "developer"})["key"]
    return Shell(tmp_path, NEON_API_HOST=f"{whole.control.url}/api/v2", NEON_API_KEY=key, NEON_PROJECT_ID="")


def test_the_incident(shop, shell):
    with shop.connect() as report:
        report.execute("set application_name = report; begin")
        report.execute("SELECT sum(total) FROM orders")
        with waiting(shop, "ALTER TABLE orders ADD note text", *[_WORK[2]] * 6):
            wait_until(lambda: [one for one in read(shop, "activity")["busiest"] if one["seconds"] >= 12], "the pile-up")
            report.execute("commit")
    shop.work("suspend")
    print(said := shell.run(documented("neon-dev activity --since 03:10", {"03:10": "10m", "03:20": "0s"})))
    assert "Lock:relation" in said and "SELECT sum(total) FROM orders" in said and "ALTER TABLE orders ADD note text" in said
    assert shop.endpoint()["current_state"] == "idle"


def test_the_slow_statement(shop, shell):
    since = read(shop, "queries")["until"]
    shop.sql("select pg_sleep_until('" + since + "')", "drop index items_sku", *_WORK * 10)
    print(said := shell.run(documented("neon-dev queries --since 1d", {"1d": since})))
    (first, *_) = json.loads(shell.run(f"neon-dev queries --since {since} --sort slower -o json"))["queries"]
    assert first["statement"]["text"] == "SELECT * FROM items WHERE sku = $1" and first["statement"]["id"][:6] in said
    print(said := shell.run(documented("neon-dev advise 7be1c0", {"7be1c0": first["statement"]["id"][:6]})))
    assert "CREATE INDEX CONCURRENTLY ON items (sku);" in said and "Measured" in said


def test_the_migration(shop, shell):
    migration = (
        "ALTER TABLE orders ALTER total TYPE numeric(12,2)",
        "ALTER TABLE users DROP fax",
        "DROP INDEX CONCURRENTLY items_sku",
    )
    shop.sql("set lock_timeout = '2s'", *migration, branch=shop.make_branch("pr-12"))
    print(said := shell.run(documented("neon-dev check-migration --branch pr-12"), status=3))
    assert "rewrote orders" in said and 'column "fax"' in said and "used items_sku" in said
    print(said := shell.run(documented("neon-dev check-migration --since 1d", {"1d": "0s"})))
    assert "The migration check passes." in said
