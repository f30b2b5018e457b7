"""The commands that bring a Postgres data directory in and take one out, as a tar stream."""

import asyncio
import json
from typing import BinaryIO

from neon_services.admin.cluster import PAGESERVER, Cluster
from neon_services.admin.output import Result
from neon_services.admin.repair import end_lsn
from neon_services.ground.auth import Scope
from neon_services.ground.errors import ConfigError, NeonError
from neon_services.ground.ids import TimelineId
from neon_services.ground.lsn import Lsn, format_lsn
from neon_services.protocols import pgclient


def import_backup(cluster: Cluster, name: str, backup: BinaryIO) -> Result:
    if backup.isatty():
        raise ConfigError(
            "import reads a base backup from its standard input: pipe pg_basebackup into it (docs/use/import-export.md)"
        )
    tenant = cluster.tenant(name)
    pageserver = cluster.node(PAGESERVER, tenant.pageserver)
    path = f"/v1/tenant/{tenant.id}/timeline/{TimelineId.generate()}/import_basebackup"
    made = json.loads(cluster.client.send(Scope.PAGESERVER_API, "PUT", pageserver.http, path, backup, timeout_s=None))
    row = {"tenant": tenant.id, "timeline": made["timeline_id"], "pg_version": made["pg_version"]}
    return Result([row], "Add the timeline to its tenant in neon_tenants, and run site.yml.")


def export(cluster: Cluster, name: str, lsn: Lsn | None, target: BinaryIO) -> None:
    if target.isatty():
        raise ConfigError("export writes a tar archive to its standard output: redirect that to a file")
    tenant, timeline = cluster.timeline(name)
    if lsn is not None and lsn > (end := end_lsn(cluster, name)):  # the pageserver would wait for it for minutes
        raise ConfigError(f"--lsn {format_lsn(lsn)} is beyond the end of the timeline, {format_lsn(end)}")
    pageserver = cluster.node(PAGESERVER, tenant.pageserver)

    async def download() -> None:
        assert pageserver.pg is not None
        token = cluster.client.token(Scope.PAGESERVER_API)
        try:
            session = await pgclient.connect(pageserver.pg.host, pageserver.pg.port, password=token)
        except OSError as error:
            raise NeonError(
                f"{pageserver} does not answer at {pageserver.pg.netloc} ({error}). The firewall opens that port to computes "
                "only: run neon-admin on the pageserver's host"
            ) from None
        try:
            position = "latest" if lsn is None else format_lsn(lsn)
            async for chunk in session.copy_out(f"fullbackup {tenant.id} {timeline.id} {position}"):
                target.write(chunk)
        finally:
            session.close()

    asyncio.run(download())
    target.flush()
