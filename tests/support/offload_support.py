"""Real safekeepers that upload WAL and evict timelines."""

import urllib.error
import urllib.request
from pathlib import Path

from neon_services.ground.ids import TenantTimelineId
from neon_services.ground.lsn import Lsn, format_lsn
from neon_services.protocols.feedback import PageserverFeedback
from neon_services.protocols.replication_stream import pack_pageserver_feedback
from tests.support.safekeeper_support import (
    Fleet,
    Node,
    ScriptedProposer,
    until,
)
from tests.unit.safekeeper.walmaker import PG_VERSION, SYSTEM_ID, WalMaker

SEGMENT = 1 << 20


def options(bucket: Path, *more: str) -> list[str]:
    """These tests count objects, so only --partial-backup-timeout makes pieces."""
    return ["--remote-storage", f"{{local_path='{bucket}'}}", "--heartbeat-timeout", "2s", "--wal-upload-interval", "1h", *more]


def proposer(wal: WalMaker, ttid: TenantTimelineId) -> ScriptedProposer:
    return ScriptedProposer(ttid, wal.start, wal.data, PG_VERSION, SYSTEM_ID, segment_size=SEGMENT)


def metric(node: Node, name: str) -> float:
    """The sum of a metric's samples."""
    with urllib.request.urlopen(node.url("/metrics"), timeout=10) as answer:
        lines = answer.read().decode().splitlines()
    return sum(float(line.rsplit(" ", 1)[1]) for line in lines if line.split("{")[0].split(" ")[0] == name)


def objects(bucket: Path, ttid: TenantTimelineId) -> dict[str, bytes]:
    """The timeline's objects by name."""
    directory = bucket / str(ttid.tenant_id) / str(ttid.timeline_id)
    found = directory.iterdir() if directory.is_dir() else []
    return {path.name: path.read_bytes() for path in found if not path.name.endswith(".___temp")}


def local_segments(node: Node, ttid: TenantTimelineId) -> dict[str, bytes]:
    directory = node.directory / str(ttid.tenant_id) / str(ttid.timeline_id)
    return {path.name: path.read_bytes() for path in directory.iterdir() if path.name.startswith("0000")}


async def pageserver_has_everything(node: Node, ttid: TenantTimelineId, lsn: int) -> None:
    """A pageserver says that the WAL's effects are in the bucket."""
    reader = await node.connect(ttid, "pageserver-1")
    await reader.start_copy_both(f"START_REPLICATION PHYSICAL {format_lsn(lsn)}")
    reader.send_copy_data(pack_pageserver_feedback(PageserverFeedback(1, Lsn(lsn), Lsn(lsn), Lsn(lsn), 43)))
    await until(lambda: node.lsn(ttid, "remote_consistent_lsn") == lsn, "the feedback to arrive")
    reader.abort()


async def wait_for_backup(fleet: Fleet, ttid: TenantTimelineId, lsn: int) -> None:
    """All running safekeepers know that the full segments below are in the bucket."""
    running = [node for node in fleet.nodes if node.popen is not None and node.popen.poll() is None]
    end = lsn - lsn % SEGMENT
    await until(lambda: all(node.lsn(ttid, "backup_lsn") >= end for node in running), "all segments in the bucket", 30)
