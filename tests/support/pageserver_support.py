"""The pageserver's import route and the scrubber, as tests call them."""

import subprocess
import urllib.error
import urllib.request
from typing import Any

from neon_services.ground.ids import TimelineId
from tests.support.cluster import SCRIPTS, Cluster


def put(cluster: Cluster, timeline: TimelineId, content: Any) -> None:
    url = f"{cluster.pageserver_api}/v1/tenant/{cluster.tenant}/timeline/{timeline}/import_basebackup"
    with urllib.request.urlopen(urllib.request.Request(url, content, method="PUT"), timeout=300) as answer:
        assert answer.status == 201


def scrub(cluster: Cluster, *options: str) -> subprocess.CompletedProcess[str]:
    pages, wal = (f"{{local_path='{cluster.base / place}'}}" for place in ("remote", "remote-wal"))
    command = [str(SCRIPTS / "storage_scrubber"), "--pages", pages, "--wal", wal, *options]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
