"""Vector indexes that are larger than the compute's cache. An HNSW build writes its WAL only at the end."""

import psycopg
import pytest

from tests.support.control_plane_support import running_whole
from tests.support.endpoint_support import Endpoint

pytestmark = pytest.mark.long

CACHE_MB, ROWS = 16, 12_000
#: Points along a line, so that the nearest neighbours are known. Four fit a page.
LOAD = "insert into items select g, array_fill(g, array[400])::vector from generate_series({}, {}) g"
NEAREST = """
select array(select id from items order by v <-> array_fill(point + 0.25, array[400])::vector limit 3)
from generate_series(2, {} - 2, 97) point
"""
SETTINGS = {"shared_buffers": "2MB", "enable_seqscan": "off", "maintenance_work_mem": "32MB"}


@pytest.fixture(scope="module")
def whole():
    with running_whole("pgvector", agent_options=("--cache-limit-mb", str(CACHE_MB))) as running:
        yield running


def assert_neighbours(endpoint, rows, branch=None):
    assert "Index Scan using nearest" in str(endpoint.query(f"explain {NEAREST.format(rows)}", branch))
    uri = endpoint.project.uri(branch, options="-civfflat.probes%3D2")
    assert endpoint.query(NEAREST.format(rows), uri=uri) == [([n, n + 1, n - 1],) for n in range(2, rows - 1, 97)]


# An HNSW index must fit the cache while it is built, and outgrows it afterwards.
@pytest.mark.parametrize(
    ("method", "options", "built_on"), [("hnsw", "m = 8, ef_construction = 16", ROWS // 4), ("ivfflat", "lists = 40", ROWS)]
)
def test_an_index_answers_after_eviction_wakes_and_on_a_branch(whole, method, options, built_on):
    endpoint = Endpoint(whole, method)
    endpoint.call("PATCH", body={"endpoint": {"settings": {"pg_settings": SETTINGS}}})
    endpoint.query(f"create extension vector; create table items (id int, v vector(400)); {LOAD.format(1, built_on)}")
    endpoint.query(f"create index nearest on items using {method} (v vector_l2_ops) with ({options})")
    endpoint.query(LOAD.format(built_on + 1, ROWS))
    if built_on < ROWS:
        with pytest.raises(psycopg.errors.DiskFull, match="the local cache of this compute is full"):
            endpoint.query("reindex index nearest")
    assert endpoint.query(f"select pg_relation_size('nearest') >> 20 > {CACHE_MB}") == [(True,)]
    assert_neighbours(endpoint, ROWS)
    assert endpoint.metric("endpoint_evicted_pages") > ROWS / 4

    branch = endpoint.project.make_branch("before")
    endpoint.query(LOAD.format(ROWS + 1, ROWS + 500))
    endpoint.query("delete from items where id % 97 = 50")
    endpoint.query("vacuum items")
    for action in ("/suspend", "/restart"):  # with the parked cache, and without
        endpoint.call("POST", action)
        assert_neighbours(endpoint, ROWS + 500)
    assert_neighbours(endpoint, ROWS, branch)
    last = "select id from items order by v <-> array_fill(99999, array[400])::vector limit 1"
    assert (endpoint.query(last), endpoint.query(last, branch)) == ([(ROWS + 500,)], [(ROWS,)])
