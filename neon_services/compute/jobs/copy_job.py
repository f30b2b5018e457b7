"""compute_ctl with ``spec.copy``: runs two primaries that no client can reach, copies from one into the other, and ends."""

import asyncio
import logging
import os
import shutil
from dataclasses import replace
from pathlib import Path

import psycopg

from neon_services.compute.datadir.datadir import DataDirectory
from neon_services.compute.jobs.copying.clients import Clients, CopyRefused
from neon_services.compute.jobs.copying.cluster import copy_cluster
from neon_services.compute.node.node import ComputeNode, ComputeOptions
from neon_services.compute.proposer_child import ProposerProgram
from neon_services.compute.spec import ComputeSpec, Option, parse_spec
from neon_services.compute.spec_schema import SettingText
from neon_services.compute_host.writeback import WritebackWatch
from neon_services.ground.errors import NeonError
from neon_services.protocols.branch_copy import CopyOrder
from neon_services.protocols.major_upgrade import OUTCOME_FILE, Outcome

log = logging.getLogger(__name__)

_START_TIMEOUT_S = 120.0
_SETTINGS = {
    "listen_addresses": "",
    "ssl": "off",
    "autovacuum": "off",  # it would run index expressions as their real owners
    "log_min_messages": "fatal",  # errors quote rows
    "cron.max_running_jobs": "0",  # a job that users' code schedules could run DDL
    "shared_buffers": "128MB",  # two servers share the memory of one endpoint
}
# The port is only a part of the socket's name. pg_dump locks all tables of a database at once.
_SOURCE_SETTINGS = {"port": "5433", "max_locks_per_transaction": "1024"}


class _Primary(ComputeNode):
    """It starts at once."""

    def __init__(self, options: ComputeOptions, spec: ComputeSpec, name: str, settings: dict[str, str]) -> None:
        own = (Option(setting, SettingText(value)) for setting, value in settings.items())
        options = replace(options, pgdata=options.pgdata.with_name(name), park=False, pooler_port=None)
        super().__init__(options, replace(spec, settings=(*spec.settings, *own)))
        self._serving: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self.life = asyncio.create_task(self.run())

    async def _make_directory(self) -> DataDirectory:
        directory = await super()._make_directory()
        self._system_settings = {}  # the parent's ALTER SYSTEM would outrank the job's settings
        return directory

    async def _start(self, writeback: WritebackWatch) -> None:
        await super()._start(writeback)
        self._serving.set_result(0)

    async def clients(self) -> Clients:
        """Wait until it serves. Raises NeonError."""
        await asyncio.wait([self._serving, self.life], timeout=_START_TIMEOUT_S, return_when=asyncio.FIRST_COMPLETED)
        if not self._serving.done() or self.status.error:
            raise NeonError(
                f"the copy's compute did not start: {self.status.error or 'no answer from the storage'}: check that the "
                "pageserver and the safekeepers are up and run this release"
            )
        return Clients(self.server, Path(self.options.pgbin).parent, self.options.privileged_role)

    async def end(self, mode: str) -> int:
        """Its exit code."""
        self.request_stop(mode)
        code = await asyncio.shield(self.life)
        if (shared_memory := self.options.pgdata / "pg_dynshmem").is_symlink() and shared_memory.exists():
            shutil.rmtree(shared_memory.readlink())
        return code


async def run_copy(options: ComputeOptions, spec: ComputeSpec, order: CopyOrder) -> int:
    """Write the outcome for the compute agent; the exit code."""
    os.environ.pop("NOTIFY_SOCKET", None)  # the agent would take the stop of one server for the end of the job
    source_spec = replace(parse_spec(order.source), settings=spec.settings)
    source = _Primary(options, source_spec, "source", _SETTINGS | _SOURCE_SETTINGS)
    target = _Primary(replace(options, proposer=ProposerProgram.to_execute()), spec, "target", _SETTINGS)
    outcome = Outcome()
    try:
        await copy_cluster(await source.clients(), await target.clients(), order.rules)
        if await target.end("fast") or target.final_lsn is None:
            raise NeonError("the copy's compute did not stop cleanly: try again")
    except (NeonError, OSError, psycopg.Error) as error:
        outcome = Outcome(str(error).strip() or type(error).__name__, isinstance(error, CopyRefused))
        if outcome.is_objection and (failure := source.status.error or target.status.error):
            outcome = Outcome(f"the copy's compute has failed: {failure}")
        log.error("%s", outcome.problem)
    finally:
        await asyncio.gather(source.end("immediate"), target.end("immediate"))
    options.pgdata.with_name(OUTCOME_FILE).write_bytes(outcome.encode())
    return int(bool(outcome.problem))
