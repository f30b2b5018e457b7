"""compute_ctl with ``spec.copy``: runs two primaries that no client can reach, copies from one into the other, and ends."""

import asyncio
import logging
import os
from dataclasses import replace
from pathlib import Path

import psycopg

from neon_services.compute.jobs.copying.clients import Clients, CopyRefused
from neon_services.compute.jobs.copying.cluster import copy_cluster
from neon_services.compute.jobs.job_node import JobNode
from neon_services.compute.node.node import ComputeOptions
from neon_services.compute.proposer_child import ProposerProgram
from neon_services.compute.spec import ComputeSpec, parse_spec
from neon_services.ground.errors import NeonError
from neon_services.protocols.branch_copy import CopyOrder
from neon_services.protocols.major_upgrade import OUTCOME_FILE, Outcome

log = logging.getLogger(__name__)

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


async def run_copy(options: ComputeOptions, spec: ComputeSpec, order: CopyOrder) -> int:
    """Run a copy job, write its outcome for the compute agent, and return the exit code."""
    os.environ.pop("NOTIFY_SOCKET", None)  # the agent would take the stop of one server for the end of the job
    source_spec = replace(parse_spec(order.source), settings=spec.settings)
    source = JobNode(options, source_spec, "source", _SETTINGS | _SOURCE_SETTINGS)
    target = JobNode(replace(options, proposer=ProposerProgram.to_execute()), spec, "target", _SETTINGS)
    outcome = Outcome()
    try:
        ends = [Clients(await node.serving(), Path(options.pgbin).parent, options.privileged_role) for node in (source, target)]
        outcome = Outcome(columns=await copy_cluster(ends[0], ends[1], order.rules, order.approved_columns))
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
