"""Verify that a branch can be restored from the bucket alone.

A second pageserver, with an empty disk, reads one branch from the bucket. It and the running one are asked for the same
branch at the same LSN, as whole data directories (``fullbackup``), and those must be the same, file by file.

Invariants: the second one is attached in mode AttachedStale, so it writes nothing to the bucket; no broker tells it of
safekeepers, so what it has is from the bucket. Nothing of it is left afterwards.
The running pageserver keeps the result, for its status and the API's /cluster.
"""

import argparse
import hashlib
import logging
import os
import random
import shutil
import socket
import tarfile
import time
import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.error import HTTPError

import msgspec
import tomli_w

from neon_services import __version__
from neon_services.ground.durable import replace_durably
from neon_services.ground.errors import NeonError
from neon_services.ground.lsn import parse_lsn
from neon_services.ground.net import parse_host_port
from neon_services.ground.process import configure_logging, run_service
from neon_services.local.processes import SCRIPTS, Process, make_directory
from neon_services.local.services import HOST, http, wait_ready
from neon_services.protocols import pgclient
from neon_services.protocols.health import Cause
from neon_services.protocols.usage import DrillResult

log = logging.getLogger(__name__)

_PREPARE_TIMEOUT_S = 600.0
_ATTEMPTS = 5


@dataclass(frozen=True)
class Pageserver:
    """A pageserver's addresses, and the token that it requires."""

    pg: tuple[str, int]
    http: tuple[str, int]
    token: str | None

    def ask(self, method: str, path: str, body: Any = None) -> Any:
        """Send a request to the management API, and return its answer."""
        return http(method, f"http://{self.http[0]}:{self.http[1]}/v1/{path}", body, _PREPARE_TIMEOUT_S, token=self.token)

    def problems(self, cause: Cause) -> list[str]:
        return [problem["message"] for problem in self.ask("GET", "status").get("problems", ()) if problem["cause"] == cause]

    def timelines(self, tenant: str) -> dict[str, Any]:
        """Return the tenant's readable timelines by ID. Waits while the tenant loads, unless the bucket fails."""
        deadline = time.monotonic() + _PREPARE_TIMEOUT_S
        while True:
            has_bucket = not self.problems(Cause.BUCKET)
            try:
                listed = self.ask("GET", f"tenant/{tenant}/timeline")
                return {info["timeline_id"]: info for info in listed if info["state"] == "Active" and not info["is_archived"]}
            except HTTPError as error:
                if error.code != 503 or not has_bucket or time.monotonic() > deadline:
                    raise
            time.sleep(1)


class _NoBranch(NeonError):
    """A tenant has nothing to compare."""


class TarDigests:
    """The digest of each file in a tar that comes in pieces, whatever the times in it."""

    def __init__(self) -> None:
        self.files: dict[str, str] = {}
        self._rest = b""
        self._name = ""
        self._left = self._padding = 0
        self._digest = hashlib.sha256()

    def feed(self, chunk: bytes) -> None:
        """Take the next piece."""
        data = memoryview(self._rest + chunk)
        while data:
            if self._name:
                content, data = data[: self._left], data[self._left :]
                self._digest.update(content)
                self._left -= len(content)
                if self._left:
                    break
                self.files[self._name], self._name = self._digest.hexdigest(), ""
            elif self._padding:
                skipped = min(self._padding, len(data))
                data, self._padding = data[skipped:], self._padding - skipped
            elif len(data) < tarfile.BLOCKSIZE:
                break
            else:
                head, data = bytes(data[: tarfile.BLOCKSIZE]), data[tarfile.BLOCKSIZE :]
                if head.count(0) < tarfile.BLOCKSIZE:  # else it is the end
                    member = tarfile.TarInfo.frombuf(head, "utf-8", "strict")
                    self._name, self._left, self._digest = member.name, member.size, hashlib.sha256()
                    self._padding = -member.size % tarfile.BLOCKSIZE
        self._rest = bytes(data)


async def digests(server: Pageserver, tenant: str, timeline: str, lsn: str, prev_lsn: str) -> dict[str, str]:
    """Return the digest of each file of the whole data directory at an LSN."""
    client = await pgclient.connect(*server.pg, password=server.token)
    found = TarDigests()
    try:
        async for chunk in client.copy_out(f"fullbackup {tenant} {timeline} {lsn} {prev_lsn}"):
            found.feed(chunk)
    finally:
        client.close()
    return found.files


def free_port() -> int:
    """Return a port on which nothing listens."""
    with socket.socket() as found:
        found.bind((HOST, 0))
        return int(found.getsockname()[1])


def start_second(settings: dict[str, Any], directory: Path, token: str | None) -> tuple[Process, Pageserver]:
    """Start a second pageserver that has the same bucket and keys, and nothing else."""
    pg, http_address = (HOST, free_port()), (HOST, free_port())
    alone = {
        "listen_pg_addr": f"{HOST}:{pg[1]}",
        "listen_http_addr": f"{HOST}:{http_address[1]}",
        "broker_endpoint": f"http://{HOST}:9",  # where nobody listens
        "control_plane_emergency_mode": True,
        "scrub_period": "0s",  # it would mend the bucket
    }
    shared = {key: value for key, value in settings.items() if not key.startswith("control_plane_api")}
    make_directory(directory)
    (directory / "identity.toml").write_text("id = 0\n")
    (directory / "pageserver.toml").write_text(tomli_w.dumps(shared | alone))
    keys = {name: value for name, value in os.environ.items() if name.startswith(("AWS_", "NEON_CLUSTER_"))}
    process = Process("second", [str(SCRIPTS / "pageserver"), "-D", str(directory)], directory, keys)
    process.start()
    return process, Pageserver(pg, http_address, token)


async def drill(living: Pageserver, settings: dict[str, Any], directory: Path) -> str | None:
    """Compare one branch, and return a summary, or None if there is no branch. Raises NeonError if the restore differs."""
    empty: set[str] = set()
    while tenants := [location for location in attached(living) if location[0] not in empty]:
        tenant, generation = random.choice(tenants)
        try:
            return await compare(living, settings, directory, tenant, generation)
        except _NoBranch:
            empty.add(tenant)
        except (NeonError, OSError) as error:
            if (tenant, generation) in attached(living):
                raise
            log.info("tenant %s moved during the recovery drill, so the result is inconclusive: %s", tenant, error)
    log.info("this pageserver has no branch: there is nothing to verify")
    return None


def attached(living: Pageserver) -> list[tuple[str, int]]:
    """Return the pageserver's attached tenants, each with its generation."""
    locations = living.ask("GET", "location_config")["tenant_shards"]
    return [(shard, conf["generation"]) for shard, conf in locations if conf["mode"] == "AttachedSingle"]


def _has_uploaded_ancestors(timelines: dict[str, Any], timeline: str) -> bool:
    """Return False for a new branch that inherits data which only the safekeepers and the running pageserver have so far."""
    info = timelines[timeline]
    while ancestor := timelines.get(info["ancestor_timeline_id"]):
        if parse_lsn(ancestor["remote_consistent_lsn"]) < parse_lsn(info["ancestor_lsn"]):
            return False
        info = ancestor
    return True


async def compare(living: Pageserver, settings: dict[str, Any], directory: Path, tenant: str, generation: int) -> str:
    """Compare a random branch of a tenant with its restore from the bucket, and return a summary.

    Raises NeonError if they differ.
    """
    while True:
        timelines = living.timelines(tenant)
        if lost := living.problems(Cause.LOST_OBJECTS):  # such timelines are not listed, so no drill would choose them
            raise NeonError(lost[0])
        if not timelines:
            raise _NoBranch(f"tenant {tenant} has no timeline that can be read")
        timeline = random.choice([name for name in timelines if _has_uploaded_ancestors(timelines, name)])
        try:
            return await _compare_with_newest_index(living, settings, directory, tenant, generation, timeline)
        except (NeonError, OSError) as error:
            if timeline in living.timelines(tenant):
                raise
            log.info("timeline %s was deleted or archived during the recovery drill: %s", timeline, error)


async def _compare_with_newest_index(
    living: Pageserver, settings: dict[str, Any], directory: Path, tenant: str, generation: int, timeline: str
) -> str:
    """Compare a timeline, and retry if a layer is missing.

    Compaction may delete a layer after the second pageserver has read the index, but only a lost layer is missing again.
    """
    missing: list[str] = []
    while len(missing) < _ATTEMPTS:
        try:
            return await _compare_timeline(living, settings, directory, tenant, generation, timeline)
        except NeonError as error:
            if "does not exist in remote storage" not in str(error) or str(error) in missing:
                raise
            missing.append(str(error))
            log.info("reading the index again, because compaction may have replaced a layer: %s", error)
    raise NeonError(
        f"another layer of timeline {timeline} was missing in each of {_ATTEMPTS} attempts, as when compaction replaces them "
        "faster than they are read: run the drill while clients write less, and neon-admin check-bucket to find lost layers"
    )


async def _compare_timeline(
    living: Pageserver, settings: dict[str, Any], directory: Path, tenant: str, generation: int, timeline: str
) -> str:
    work = directory / "second"
    shutil.rmtree(work, ignore_errors=True)  # of a drill that was cut off
    process, second = start_second(settings, work / "pageserver", living.token)
    try:
        wait_ready(process, f"http://{HOST}:{second.http[1]}/v1/status", _PREPARE_TIMEOUT_S)  # it has the lowest priority
        conf = {"mode": "AttachedStale", "generation": generation, "tenant_conf": {}}
        second.ask("PUT", f"tenant/{tenant}/location_config", conf)
        if (found := second.timelines(tenant).get(timeline)) is None:
            raise NeonError(
                f"timeline {timeline} of tenant {tenant} is missing or corrupt in the bucket: run neon-admin check-bucket"
            )
        # a branch of the past knows no previous record until it is written to
        lsn, prev_lsn = found["last_record_lsn"], found["prev_record_lsn"] or "0/0"
        living.ask("POST", f"tenant/{tenant}/timeline/{timeline}/lsn_lease", {"lsn": lsn})
        here, there = [await digests(server, tenant, timeline, lsn, prev_lsn) for server in (living, second)]
    finally:
        process.kill()
        shutil.rmtree(work)
    differences = sorted(name for name in here.keys() | there.keys() if here.get(name) != there.get(name))
    if differences:
        raise NeonError(
            f"timeline {timeline} of tenant {tenant} at {lsn} differs between the bucket and this pageserver: "
            f"{len(differences)} of {len(here)} files differ, such as {differences[0]}"
        )
    summary = f"timeline {timeline} of tenant {tenant} at {lsn} is intact in the bucket: {len(here)} files"
    log.info("%s", summary)
    return summary


def _record(living: Pageserver, summary: str, *, passed: bool) -> None:
    try:
        living.ask("PUT", "recovery_drill", msgspec.to_builtins(DrillResult(time.time(), passed, summary)))
    except OSError as error:
        log.warning("the pageserver has not recorded the result, so only the metrics have it: %s", error)


def report(directory: Path, name: str, value: float) -> None:
    """Write one metric where node_exporter looks for it."""
    path = directory / f"{name}.prom"
    replace_durably(path, f"{name} {float(value)}\n".encode())  # an empty file would hide a failed drill
    path.chmod(0o644)


async def _run(arguments: argparse.Namespace) -> None:
    pageservers = []
    for directory in arguments.pageserver:
        settings = tomllib.loads((directory / "pageserver.toml").read_text())
        living = Pageserver(
            parse_host_port(settings["listen_pg_addr"], what="listen_pg_addr"),
            parse_host_port(settings["listen_http_addr"], what="listen_http_addr"),
            arguments.token_file.read_text().strip() if arguments.token_file else None,
        )
        pageservers.append((living, settings))
    succeeded = False
    try:
        for living, settings in pageservers:
            try:
                summary = await drill(living, settings, arguments.directory)
            except Exception as error:
                _record(living, str(error) or type(error).__name__, passed=False)
                raise
            if summary is not None:
                _record(living, summary, passed=True)
        succeeded = True
    finally:
        report(arguments.directory, "recovery_drill_success", succeeded)
        if succeeded:
            report(arguments.directory, "recovery_drill_last_success_timestamp_seconds", time.time())


def main() -> int:
    """Read the command line and run one drill."""
    parser = argparse.ArgumentParser("recovery_drill", description=__doc__)
    parser.add_argument("--version", action="version", version=f"recovery_drill {__version__}")
    parser.add_argument(
        "--pageserver",
        type=Path,
        required=True,
        action="append",
        metavar="DIR",
        help="directory with the settings of a running pageserver; repeat it for each",
    )
    parser.add_argument("--token-file", type=Path, help="file with a token of scope pageserverapi")
    parser.add_argument("--directory", type=Path, required=True, help="directory for the second pageserver and for the metrics")
    arguments = parser.parse_args()
    configure_logging()
    return run_service(lambda: _run(arguments))


if __name__ == "__main__":
    raise SystemExit(main())
