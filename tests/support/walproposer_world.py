"""A stock Postgres, its walproposer and real safekeepers."""

import asyncio
import shutil
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from neon_services.ground.ids import TenantId, TimelineId
from neon_services.ground.lsn import Lsn, format_lsn, parse_lsn
from neon_services.local import services
from neon_services.local.processes import give_to_services
from neon_services.local.services import Safekeeper
from tests.support.cluster import free_port
from tests.support.walproposer_support import PlainPostgres, WalProposerProcess

PG_MAJOR = max((int(p.name) for p in Path("/usr/lib/postgresql").glob("*") if (p / "bin" / "postgres").exists()), default=0)


class World:
    """A broker, three safekeepers, one Postgres."""

    def __init__(self, base: Path) -> None:
        self.base = base
        self.tenant, self.timeline = TenantId.generate(), TimelineId.generate()
        self.postgres = PlainPostgres(base / "pg", PG_MAJOR)
        self.start_lsn = self.postgres.end_of_wal()
        broker_port = free_port()
        self.broker = services.storage_broker(base, broker_port)
        self.safekeepers: list[Safekeeper] = []
        for node_id in (1, 2, 3):
            pg_port, http_port = free_port(), free_port()
            process = services.safekeeper(base, node_id, pg_port, http_port, broker_port)
            self.safekeepers.append(Safekeeper(node_id, pg_port, http_port, process))
        self.proposers: list[WalProposerProcess] = []

    def start(self) -> None:
        self.broker.start()
        for member in self.safekeepers:
            member.process.start()
        for member in self.safekeepers:
            self.wait_up(member)
        services.register_timeline(self.safekeepers, self.tenant, self.timeline, PG_MAJOR, format_lsn(self.start_lsn))

    def wait_up(self, member: Safekeeper) -> None:
        services.wait_ready(member.process, f"{member.url}/v1/status")

    def proposer(self, *options: str, **settings: Any) -> WalProposerProcess:
        config = {
            "tenant_id": str(self.tenant),
            "timeline_id": str(self.timeline),
            "safekeepers": [f"127.0.0.1:{s.pg_port}" for s in self.safekeepers],
            "generation": 1,
            "pg_version": PG_MAJOR * 10000,
            "system_id": None,
            **settings,
        }
        made = WalProposerProcess(config, self.base / f"wp{len(self.proposers)}", *options)
        self.proposers.append(made)
        return made

    async def attached(self, **settings: Any) -> WalProposerProcess:
        proposer = self.proposer(**settings)
        await proposer.start()
        ready = await proposer.event("ready")
        await asyncio.to_thread(self.postgres.start)
        host, start = str(self.postgres.base), ready["lsn"]
        proposer.command(command="attach", host=host, port=self.postgres.port, user="cloud_admin", start_lsn=start)
        await proposer.event("attached")
        return proposer

    def flush_lsn(self, safekeeper: Safekeeper) -> Lsn:
        return parse_lsn(safekeeper.status(self.tenant, self.timeline)["flush_lsn"])

    def digests(self, end: Lsn) -> set[str]:
        return {s.digest(self.tenant, self.timeline, format_lsn(self.start_lsn), format_lsn(end)) for s in self.safekeepers}

    async def close(self) -> None:
        for proposer in self.proposers:
            if hasattr(proposer, "process"):
                await proposer.close()
        for process in (self.postgres.process, *(s.process for s in self.safekeepers), self.broker):
            process.kill()


@pytest.fixture
async def world() -> AsyncIterator[World]:
    base = Path(tempfile.mkdtemp(prefix="walproposer-"))
    base.chmod(0o755)
    give_to_services(base)
    made = World(base)
    try:
        await asyncio.to_thread(made.start)
        yield made
    except BaseException:
        for log in base.glob("**/*.log"):
            print(f"--- {log}\n{log.read_text(errors='replace')[-4000:]}")
        raise
    finally:
        await made.close()
        shutil.rmtree(base, ignore_errors=True)
