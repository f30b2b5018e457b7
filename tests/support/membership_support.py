"""Timelines with members on real safekeepers, and requests that copy them."""

import json
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from neon_services.ground.ids import TenantTimelineId
from neon_services.ground.lsn import Lsn, format_lsn
from neon_services.protocols.safekeeper_messages import MembershipConfiguration, SafekeeperId
from tests.support.cluster import Cluster
from tests.support.safekeeper_support import Node, ScriptedProposer
from tests.unit.safekeeper.walmaker import PG_VERSION, SYSTEM_ID, WalMaker

SEGMENT = 1 << 20
START = Lsn(SEGMENT + 0x2028)


def members(*nodes: Node) -> tuple[SafekeeperId, ...]:
    return tuple(SafekeeperId(node.id, "127.0.0.1", node.pg_port) for node in nodes)


def create(ttid: TenantTimelineId, mconf: MembershipConfiguration, nodes: list[Node]) -> None:
    body = {
        "tenant_id": str(ttid.tenant_id),
        "timeline_id": str(ttid.timeline_id),
        "mconf": mconf.to_json(),
        "pg_version": PG_VERSION,
        "system_id": SYSTEM_ID,
        "wal_seg_size": SEGMENT,
        "start_lsn": format_lsn(START),
    }
    for node in nodes:
        node.http("POST", "/v1/tenant/timeline", body)


def proposer(ttid: TenantTimelineId, wal: WalMaker, mconf: MembershipConfiguration) -> ScriptedProposer:
    return ScriptedProposer(
        ttid, wal.start, wal.data, PG_VERSION, SYSTEM_ID, generation=mconf.generation, mconf=mconf, segment_size=SEGMENT
    )


def pull(node: Node, ttid: TenantTimelineId, hosts: list[str], mconf: MembershipConfiguration | None = None) -> Any:
    body = {"tenant_id": str(ttid.tenant_id), "timeline_id": str(ttid.timeline_id), "http_hosts": hosts}
    if mconf is not None:
        body["mconf"] = mconf.to_json()  # type: ignore[assignment]
    return node.http("POST", "/v1/pull_timeline", body)["safekeeper_host"]


def refusal(call: Callable[[], Any]) -> tuple[int, str]:
    with pytest.raises(urllib.error.HTTPError) as failure:
        call()
    return failure.value.code, failure.value.msg


def present(node: Node, ttid: TenantTimelineId) -> bool:
    try:
        node.status(ttid)
    except urllib.error.HTTPError as error:
        assert error.code == 404, error.msg
        return False
    return True


def write_row(cluster: Cluster) -> Path:
    path = cluster.base / "row.json"
    addresses = [
        {"id": s.id, "host": "127.0.0.1", "pg_port": s.pg_port, "http_url": f"http://127.0.0.1:{s.http_port}"}
        for s in cluster.safekeepers
    ]
    ids = {"tenant_id": str(cluster.tenant), "timeline_id": str(cluster.timeline)}
    sets = {"generation": 1, "sk_set": [1, 2, 3], "new_sk_set": None, "pending_exclude": []}
    path.write_text(json.dumps({**ids, **sets, "safekeepers": addresses}))
    return path


def scrape(url: str) -> dict[str, list[Any]]:
    """Samples by name; a metric that has none yet is there with an empty list."""
    with urllib.request.urlopen(url, timeout=10) as answer:
        text = answer.read().decode()
    found: dict[str, list[Any]] = {}
    for family in text_string_to_metric_families(text):
        if family.type == "histogram":
            found[family.name] = [sample for sample in family.samples if sample.name.endswith("_count")]
            continue
        for sample in family.samples:
            found.setdefault(sample.name, []).append(sample)
        if not family.samples:
            found[family.name + ("_total" if family.type == "counter" else "")] = []
    return found
