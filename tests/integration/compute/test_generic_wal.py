"""WAL of an index method that logs a new page without its image, as RUM does."""

import psycopg
import pytest

from neon_services.ground.ids import TimelineId
from tests.integration.compute.support import built_with
from tests.oracles.extensions.samples import SAMPLES
from tests.support.cluster import http, wait_until
from tests.support.planted import planted

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.own_cluster]

RUM = SAMPLES["rum"]
QUERY = f"set enable_seqscan = off; {RUM.query}"


@pytest.fixture(scope="module")
def without_images(cluster):
    """Libraries that write WAL as those of 0.5.0 did."""
    return built_with(cluster, [("commit/generic_wal.c", "flags |= GENERIC_XLOG_FULL_IMAGE", "flags |= 0")])


def start(cluster, libraries=None):
    cluster.create_timeline(timeline := TimelineId.generate(), ancestor=cluster.timeline)
    compute = cluster.make_compute(f"c{str(timeline)[:8]}", timeline)
    compute.process.environment |= {"NEON_LIB_DIR": str(libraries)} if libraries else {}
    compute.start()
    compute.query(f"create extension rum; {RUM.setup}")
    compute.kill_everything()
    compute.start()
    return compute


def answer(compute):
    with compute.connect() as session:
        cursor = session.execute(QUERY)
        cursor.nextset()
        return str(cursor.fetchone()[0])


def write_images(cluster, compute):
    url = f"{cluster.pageserver_api}/v1/tenant/{cluster.tenant}/timeline/{compute.timeline}"
    http("PUT", f"{url}/checkpoint", timeout=120)
    http("PUT", f"{url}/compact?force_image_layer_creation=true", timeout=120)


def test_stored_history_without_images_is_readable(cluster, without_images):
    compute = start(cluster, without_images)
    assert answer(compute) == RUM.answer
    write_images(cluster, compute)
    compute.kill_everything()
    compute.start()
    assert answer(compute) == RUM.answer


def test_the_status_names_a_page_that_cannot_be_built_until_its_index_is_rebuilt(cluster, without_images):
    def problems():
        return str(http("GET", f"{cluster.pageserver_api}/v1/status").get("problems", []))

    # Without the page of zeros that a new block gets, these records have no base.
    bug = ("neon_services/pageserver/ingest/blocks.py", "zero_until = new - initialises", "zero_until = old")
    cluster.pageserver.kill()
    cluster.pageserver.environment |= planted(cluster.base / "planted", *bug)
    cluster.pageserver.start()
    cluster.wait_services()
    http("PUT", f"{cluster.pageserver_api}/v1/tenant/config", {"tenant_id": str(cluster.tenant), "compaction_period": "1s"})
    assert answer(start(cluster)) == RUM.answer, "today's WAL needs no base"
    assert problems() == "[]"

    compute = start(cluster, without_images)
    with pytest.raises(psycopg.Error, match="broken history"):
        answer(compute)
    assert f"pages that cannot be built, see docs/operate/verification.md (1): timeline {compute.timeline}" in problems()
    compute.query("reindex table t")
    assert answer(compute) == RUM.answer
    wait_until(lambda: problems() == "[]", "the end of the problem")
