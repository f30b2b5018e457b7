"""Index advice against hypopg, which asks a stock planner whether it would use an index."""

import pytest

from tests.oracles.explanations.explained import Explained
from tests.support.row_history import ask
from tests.support.stock_server import StockServer

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]

#: ANALYZE reads all rows of such tables, so both servers have the same statistics.
SHOP = """
create table customers (id int primary key, email varchar(80), country text, note text);
insert into customers select g, 'User' || g || '@example.com', 'c' || g % 3, repeat('x', 200) from generate_series(1, 10000) g;
create table orders (id int primary key, customer int, state text, placed date, total numeric, note text);
insert into orders select g, g % 10000, case when g % 500 = 0 then 'open' else 'paid' end, date '2020-01-01' + g / 20, g % 977,
    repeat('x', 200) from generate_series(1, 30000) g;
create view open_orders as select * from orders where state = 'open';
analyze customers, orders"""
#: Whether an index helps.
STATEMENTS = {
    "select * from customers where email = 'User7@example.com'": True,
    "select * from customers where lower(email) = 'user7@example.com'": True,
    "select * from orders where customer in (1, 2, 3)": True,
    "select * from orders where placed between '2021-03-01' and '2021-03-07'": True,
    "select * from orders order by total desc limit 10": True,
    "select * from open_orders order by placed limit 10": True,
    "select max(placed) from orders": True,
    "select * from customers c join orders o on o.customer = c.id where c.id = 7": True,
    "select (select sum(total) from orders where customer = c.id) from customers c where id < 5": True,
    "update orders set state = 'paid' where customer = 7": True,
    "select * from orders where state = 'paid'": False,
    "select * from customers where email like '%7@example.com'": False,
    "select * from orders where id = 7 and state = 'open'": False,
}


@pytest.fixture(scope="module")
def shop(whole):
    (project := Explained(whole)).sql(SHOP)
    yield project
    project.purge()


@pytest.fixture(scope="module")
def stock(whole, shop):
    server = StockServer(whole.base / "hypopg", whole.major)
    costs = "select name, setting from pg_settings where name like '%_cost' or name = 'effective_cache_size'"
    server.initialise(fsync="off", **dict(shop.sql(costs)))
    server.start()
    server.query(f"create extension hypopg; {SHOP}")
    yield server
    server.destroy()


def would_use(stock, statement, index):
    with stock.connect() as session:
        (name,) = session.execute("select indexname from hypopg_create_index(%s)", [index]).fetchone()
        return any(name in line for (line,) in session.execute(f"explain {statement}"))


@pytest.mark.parametrize("statement", STATEMENTS)
def test_a_stock_planner_uses_each_advised_index(stock, shop, statement):
    result = ask(shop, "advise", statement=statement)
    assert not isinstance(result, str), result
    print(result["advice"]["text"])
    advised = [one["sql"] for one in result["advice"]["candidates"] if one["is_advised"]]
    assert bool(advised) == STATEMENTS[statement]
    assert [index for index in advised if not would_use(stock, statement, index)] == []
