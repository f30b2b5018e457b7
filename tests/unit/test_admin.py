"""What neon-admin concludes and prints, without services."""

import json

import pytest

from neon_services.admin.cluster import Cluster, Tenant, Timeline
from neon_services.admin.output import Result
from neon_services.admin.repair import Copy, divergences
from neon_services.ground.errors import ConfigError
from neon_services.protocols.safekeeper_messages import TermLsn


def copy(history, flush, commit):
    return Copy(tuple(TermLsn(*entry) for entry in history), flush, commit)


def test_lag_and_uncommitted_wal_are_no_divergence():
    leader = copy([(1, 16), (2, 48)], 96, 96)
    assert divergences({1: leader, 2: copy([(1, 16)], 32, 32), 3: copy([(1, 16)], 64, 48), 4: copy([], 16, 16)}) == []


@pytest.mark.parametrize(("flush", "who"), [(48, "only safekeeper 3 has"), (96, "both sides have")])
def test_commits_behind_the_start_of_a_newer_leader_are(flush, who):
    newer = copy([(1, 16), (2, 48)], flush, flush)
    found = divergences({1: newer, 2: newer, 3: copy([(1, 16)], 64, 56)})
    assert found == [f"safekeeper 3 has diverged from 1,2 at 0/30: {who} WAL after that LSN"]


def test_names_cannot_control_the_terminal():
    result = Result([{"name": "a\x1b[2J\nü", "ids": [1, 2], "load": None}, {"name": "", "ids": [], "load": 0}], "Done.", ["\r"])
    assert result.as_text().splitlines() == [
        "NAME         IDS  LOAD",
        "a\\x1b[2J\\nü  1,2  -",
        "-            -    0",
        "",
        "problem: \\r",
        "",
        "Done.",
    ]
    assert json.loads(result.as_json())["rows"] == result.rows


def test_a_name_must_mean_one_thing(monkeypatch):
    first, second = (Tenant(f"t{n}", 1, [Timeline(f"l{n}", "main")], f"p{n}", "shop") for n in (1, 2))
    impostor = Tenant("t3", 1, [], "p3", name="p1")
    monkeypatch.setattr(Cluster, "tenants", lambda _: [first, second, impostor])
    cluster = Cluster(None, None)
    assert (cluster.tenant("p1"), cluster.timeline("p2/main")[0], cluster.timeline("l1")[0]) == (first, second, first)
    with pytest.raises(ConfigError, match="2 tenants match 'shop'"):
        cluster.tenant("shop")
    with pytest.raises(ConfigError, match="2 timelines match"):
        cluster.timeline("shop/main")
