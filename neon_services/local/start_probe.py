"""Verify that a compute works on the installed build of a Postgres major: ``python -m neon_services.local.start_probe 17``.

Libraries that compile can still refuse a server, for example one that was linked differently. The probe has temporary storage
services of its own, so it needs no project and touches no data of a cluster.
"""

import sys
import tempfile
from pathlib import Path

import psycopg

from neon_services.ground.errors import NeonError
from neon_services.ground.ids import TenantId, TimelineId
from neon_services.ground.process import adopt_orphans
from neon_services.local.cluster import Cluster
from neon_services.local.processes import give_to_services, kill_descendants
from neon_services.local.services import HOST, SUPERUSER, wait_ready
from neon_services.local.state import PORTS, choose_ports

_COMPUTE_PORTS = {"sql": 25432, "http": 25433, "internal http": 25434}
_START_TIMEOUT_S = 300  # a slow or busy host must not look like a bad build


def _execute(cluster: Cluster, name: str, statement: str) -> int:
    """Run a statement on a compute with an empty disk, and return its row count."""
    sql, http, internal_http = choose_ports(_COMPUTE_PORTS).values()
    compute = cluster.compute(name, cluster.timeline, (sql, http, internal_http))
    compute.start()
    wait_ready(compute, f"http://{HOST}:{http}/status", _START_TIMEOUT_S)
    with psycopg.connect(host=HOST, port=sql, user=SUPERUSER, password=cluster.password, dbname="postgres") as session:
        rows = session.execute(statement.encode()).rowcount
    compute.stop(_START_TIMEOUT_S)
    return rows


def probe(base: Path, major: int) -> None:
    """Commit on one compute, and read on another, which needs WAL redo. Raises NeonError, OSError, psycopg.Error."""
    tenant, timeline, ports = TenantId.generate(), TimelineId.generate(), choose_ports(PORTS)
    cluster = Cluster(base, tenant, timeline, major=major, password=str(tenant), port=ports.__getitem__, safekeepers=1)
    cluster.patience_s = _START_TIMEOUT_S
    cluster.start_services()
    cluster.attach_tenant()
    cluster.create_timeline(timeline)
    written = _execute(cluster, "writer", "CREATE TABLE probe AS SELECT generate_series(1, 1000)")
    if (read := _execute(cluster, "reader", "TABLE probe")) != written:
        raise NeonError(f"{written} rows were committed, but {read} were read")


def main(major: int) -> None:
    """Exit with the cause and the fix when the probe fails."""
    adopt_orphans()
    with tempfile.TemporaryDirectory(dir="/var/tmp") as base:
        give_to_services(Path(base))
        try:
            probe(Path(base), major)
        except (NeonError, OSError, psycopg.Error) as error:
            sys.exit(
                f"No compute starts on this build of Postgres {major}: {error}\n"
                f"Install another build (docs/operate/update-postgres.md), or remove {major} from postgres_versions"
            )
        finally:
            kill_descendants()


if __name__ == "__main__":
    main(int(sys.argv[1]))
