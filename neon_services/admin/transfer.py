"""The commands that bring a Postgres data directory in and take one out."""

import asyncio
import json
from collections.abc import Mapping
from pathlib import Path
from typing import IO, BinaryIO
from urllib.parse import quote

from neon_services.admin.client import RequestFailed
from neon_services.admin.cluster import Cluster
from neon_services.admin.data_directory import unpacking
from neon_services.admin.progress import Progress
from neon_services.admin.repair import end_lsn, wait_for_commits
from neon_services.admin.source import Source
from neon_services.developer.output import Result, printable
from neon_services.ground.errors import ConfigError, NeonError
from neon_services.ground.ids import TimelineId
from neon_services.ground.lsn import Lsn, format_lsn, parse_lsn
from neon_services.ground.signing import Scope
from neon_services.protocols import pgclient
from neon_services.protocols.node_status import PAGESERVER
from neon_services.source.consent import judge_export


def import_backup(cluster: Cluster, name: str, backup: BinaryIO, consent: Mapping[str, object]) -> Result:
    if backup.isatty():
        raise ConfigError(
            "import reads a base backup from its standard input: pipe pg_basebackup into it (docs/use/import-export.md)"
        )
    tenant = cluster.tenant(name)
    pageserver = cluster.node(PAGESERVER, tenant.pageserver)
    path = f"/v1/tenant/{tenant.id}/timeline/{TimelineId.generate()}/import_basebackup?consent={quote(json.dumps(consent))}"
    made = json.loads(cluster.client.send(Scope.PAGESERVER_API, "PUT", pageserver.http, path, backup, timeout_s=None))
    for warning in made.get("warnings", ()):
        Progress().step(f"warning: {printable(warning)}")
    row = {"tenant": tenant.id, "timeline": made["timeline_id"], "pg_version": made["pg_version"]}
    return Result([row], "Add the timeline to its tenant in neon_tenants, and run site.yml.")


def import_project(cluster: Cluster, name: str, login: Mapping[str, str], consent: Mapping[str, object]) -> Result:
    """Copy the running Postgres at ``login`` into a new project."""
    cluster.require_control_plane()
    source, progress = Source(login), Progress()
    begun = cluster.control(
        "POST", "/control/v1/import/begin", {"name": name, "consent": consent} | source.describe(), timeout_s=300
    )
    try:
        for warning in begun.get("warnings", ()):
            progress.step(f"warning: {printable(warning)}")
        pageserver = cluster.node(PAGESERVER, begun["pageserver"])
        path = f"/v1/tenant/{begun['tenant_id']}/timeline/{begun['timeline_id']}/import_basebackup"
        cluster.client.send(Scope.PAGESERVER_API, "PUT", pageserver.http, path, source.base_backup(progress), timeout_s=None)
        progress.step("creating the project and starting its endpoint")
        made = cluster.control("POST", "/control/v1/import/finish", begun, timeout_s=900)
    except BaseException:
        try:
            cluster.control("POST", "/control/v1/import/discard", begun)
        except RequestFailed as error:
            progress.step(f"the copy stays until the next import under this name: {error}")
        raise
    row = {"project": name, "project_id": made["project_id"], "pg_version": begun["pg_version"]}
    return Result([row], made["uri"], made["problems"])


def export_directory(
    cluster: Cluster, name: str, lsn: Lsn | None, directory: Path, owner: str | None, discarded: list[str]
) -> Result:
    progress = Progress()
    _, timeline = cluster.timeline(name)
    settings = cluster.report(f"/control/v1/timeline/{timeline.id}/settings") or {}
    with unpacking(directory, owner, settings) as target:
        export(cluster, name, lsn, target, discarded, progress)
        progress.end()
    major = int((directory / "PG_VERSION").read_text())
    return Result(message=f"{directory} is a data directory for Postgres {major}, owned by {directory.owner()}.")


def export(
    cluster: Cluster, name: str, lsn: Lsn | None, target: IO[bytes], discarded: list[str], progress: Progress | None = None
) -> None:
    """Write a branch to ``target`` as a tar archive.

    ``discarded`` are the patterns of the unlogged tables that may be empty.
    """
    if target.isatty():
        raise ConfigError("export writes a tar archive to its standard output: redirect that to a file")
    tenant, timeline = cluster.timeline(name)
    if lsn is not None and lsn > (end := end_lsn(cluster, name)):  # the pageserver would wait for it for minutes
        raise ConfigError(f"--lsn {format_lsn(lsn)} is beyond the end of the timeline, {format_lsn(end)}")
    if lsn is None and cluster.control_plane is not None:
        verified = cluster.control("POST", f"/control/v1/timeline/{timeline.id}/verify_end")["lsn"]
        lsn = parse_lsn(verified) if verified else None
    if lsn is None:
        wait_for_commits(cluster, name)
    pageserver = cluster.node(PAGESERVER, tenant.pageserver)
    query = "" if lsn is None else f"?lsn={quote(format_lsn(lsn), safe='')}"
    path = f"/v1/tenant/{tenant.id}/timeline/{timeline.id}/unlogged{query}"
    unlogged = cluster.client.call(Scope.PAGESERVER_API, "GET", pageserver.http, path, timeout_s=300)
    if refusal := judge_export(unlogged["lacking"], discarded):
        raise NeonError(printable(refusal))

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
            position = unlogged["lsn"]  # an endpoint that starts meanwhile would void the contents at the end
            async for chunk in session.copy_out(f"fullbackup {tenant.id} {timeline.id} {position}"):
                target.write(chunk)
                if progress is not None:
                    progress.add(len(chunk))
        finally:
            session.close()

    asyncio.run(download())
    target.flush()
