"""A timeline in memory, bootstrapped by the real initdb once for each module that uses it."""

import pytest
import pytest_asyncio

from neon_services.ground.ids import TenantId, TimelineId
from neon_services.ground.remote_storage import LocalFsStorage
from neon_services.pageserver.layers import native_records
from neon_services.pageserver.layers.remote_layout import initdb_key
from neon_services.pageserver.read.reconstruct import Reconstructor
from neon_services.pageserver.tenants.bootstrap import bootstrap_timeline
from neon_services.pageserver.timeline.timeline import Timeline
from tests.support.memory_timeline import in_memory_timeline
from tests.support.real_postgres import PG_BIN, PG_MAJOR, give_to_postgres


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def timeline(tmp_path_factory: pytest.TempPathFactory) -> Timeline:
    base = tmp_path_factory.mktemp("bootstrap")
    give_to_postgres(base)
    base.chmod(0o755)
    remote, tenant_id, timeline_id = LocalFsStorage(base / "remote"), TenantId.generate(), TimelineId.generate()
    made = await bootstrap_timeline(
        tenant_id=tenant_id,
        timeline_id=timeline_id,
        pg_version=PG_MAJOR,
        pg_bin_dir=PG_BIN,
        work_dir=base / "work",
        remote=remote,
        make=lambda lsn: in_memory_timeline(PG_MAJOR, lsn, reconstructor=Reconstructor(None, native_records.apply)),
    )
    assert list((base / "work").iterdir()) == []
    assert (await remote.get(initdb_key(tenant_id, timeline_id)))[:4] == b"\x28\xb5\x2f\xfd"  # zstd
    return made
