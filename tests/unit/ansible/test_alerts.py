"""Each alert has been seen to fire, and to be silent just before; and docs/operate/alerts.md says for each what to do."""

import json
import os
import re
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml

REPOSITORY = Path(__file__).resolve().parents[3]
ALERTS = REPOSITORY / "roles/monitoring/files/alerts.yml"
RULES = [rule for group in yaml.safe_load(ALERTS.read_text())["groups"] for rule in group["rules"] if "alert" in rule]
TIMELINE = 'tenant_id="a", timeline_id="b"'
MIB = 1024 * 1024


@dataclass(frozen=True)
class Fault:
    """Metrics in promtool's notation, a value each minute, and minutes in which the alert is silent and fires."""

    series: dict[str, str]
    silent: int
    fires: int
    times: int = 1  # for how many services it fires


FAULTS = {
    "ClientsFail": Fault(
        {
            'control_plane_problems{instance="1", cause="hang", blocks_clients="true"}': "0 0 1x9",
            'control_plane_problems{instance="2", cause="hang", blocks_clients="true"}': "0 0 1x9",
            'control_plane_problems{instance="1", cause="safekeepers", blocks_clients="false"}': "1x11",
            'up{job="control_plane", instance="1"}': "1 0x10",
            'up{job="control_plane", instance="2"}': "1 1 0x9",
        },
        silent=1,
        fires=3,
        times=2,
    ),
    "CommitsWait": Fault(
        {
            'up{job="safekeeper", instance="1"}': "1 1 0x9",
            'up{job="safekeeper", instance="2"}': "1 0x10",
            'up{job="safekeeper", instance="3"}': "1x11",
        },
        silent=1,
        fires=3,
    ),
    "WalRefused": Fault({'safekeeper_wal_refused{instance="1"}': "0 0 1x9"}, silent=1, fires=2),
    "DataDamaged": Fault(
        {
            'pageserver_damaged_timelines{instance="1"}': "0 0 1x9",
            'safekeeper_broken_timelines{instance="2"}': "0 0 2x9",
            'pageserver_scrub_damage_total{instance="3", copy="object", mended="false"}': "_ _ 1x9",
            'pageserver_scrub_damage_total{instance="3", copy="object", mended="true"}': "0 1x10",
            'pageserver_unverified_timelines{instance="4"}': "0 0 1x9",
            'control_plane_problems{instance="5", cause="verification", blocks_clients="false"}': "0 0 1x9",
        },
        silent=1,
        fires=3,
        times=5,
    ),
    "EndpointBelowMinimum": Fault({'compute_agent_endpoint_missing_units{endpoint_id="e"}': "0 1x20"}, silent=15, fires=17),
    "StandbyMissing": Fault({'control_plane_missing_standbys{instance="1"}': "0 1x20"}, silent=5, fires=7),
    "FrequentFailovers": Fault({'control_plane_failovers_total{kind="endpoint"}': "0+1x20"}, silent=5, fires=7),
    "CollationVersionMismatch": Fault(
        {'compute_agent_endpoint_collation_mismatch{endpoint_id="e", indexes="public.i in shop"}': "_ _ 1x9"}, silent=1, fires=2
    ),
    "PoolerFailed": Fault({'compute_agent_endpoint_pooler_failed{endpoint_id="e"}': "0 1x20"}, silent=5, fires=7),
    "ReplicaBehind": Fault({'compute_agent_endpoint_replica_lag_seconds{endpoint_id="e"}': "0+60x20"}, silent=6, fires=8),
    "SafekeepersDiverged": Fault({'safekeeper_diverged_timelines{instance="1"}': "0 0 1x9"}, silent=1, fires=2),
    "PageserverBehind": Fault(  # it stands still from the second minute on, and is known by the name of its branch
        {
            f"safekeeper_commit_lsn{{instance='1', {TIMELINE}}}": f"{MIB}+{MIB}x20",
            f"safekeeper_commit_lsn{{instance='2', {TIMELINE}}}": f"{MIB}+{MIB}x20",
            f"pageserver_last_record_lsn{{shard_id='0000', {TIMELINE}}}": f"{MIB} {2 * MIB}x19",
            f"control_plane_branch_info{{instance='1', project='shop', branch='main', {TIMELINE}}}": "1x20",
            f"control_plane_branch_info{{instance='2', project='shop', branch='main', {TIMELINE}}}": "1x20",
        },
        silent=5,
        fires=6,
    ),
    "ClientsTurnedAway": Fault(
        {
            'proxy_errors_total{instance="1", type="compute"}': "0+3x20",
            'proxy_errors_total{instance="1", type="left"}': "0+3x20",
            'proxy_errors_total{instance="1", type="client"}': "0+100x20",
            'proxy_errors_total{instance="1", type="no_endpoint"}': "0+100x20",
        },
        silent=1,
        fires=8,
        times=2,
    ),
    "ServiceDown": Fault({'up{job="proxy", instance="1"}': "1 0x9"}, silent=2, fires=3),
    "WalNotInBucket": Fault(
        {
            f"safekeeper_commit_lsn{{instance='1', {TIMELINE}}}": f"{MIB}+{16 * MIB}x40",
            f"safekeeper_upload_lag_seconds{{instance='1', {TIMELINE}}}": "0+60x40",
            f"safekeeper_upload_lag_seconds{{instance='2', {TIMELINE}}}": "5x4 65+60x35",
            f"safekeeper_upload_lag_seconds{{instance='3', {TIMELINE}}}": "0x40",
        },
        silent=5,
        fires=6,
    ),
    "MirrorLags": Fault({"mirror_lag_seconds{instance='far'}": "8x3 70+60x30"}, silent=8, fires=9),
    "SourceNotFollowed": Fault({"control_plane_follow_lag_seconds{project='shop'}": "0x3 70+60x30"}, silent=8, fires=9),
    "SourceHoldsWal": Fault({"control_plane_follow_slot_bytes{project='shop'}": "4e9x3 6e9x30"}, silent=8, fires=9),
    "LayersNotInBucket": Fault(
        {f"pageserver_upload_consecutive_failures{{{TIMELINE}}}": "0+1x20"},
        silent=8,
        fires=9,
    ),
    "ProjectsNotAsDecided": Fault({'control_plane_failing_projects{instance="1"}': "0 1x20"}, silent=15, fires=16),
    "DiskFills": Fault(  # one is nearly full, of the other a tenth is written each hour
        {
            'node_filesystem_avail_bytes{instance="1", mountpoint="/"}': "9x900",
            'node_filesystem_size_bytes{instance="1", mountpoint="/"}': "100x900",
            'node_filesystem_avail_bytes{instance="2", mountpoint="/"}': "6000-10x500",
            'node_filesystem_size_bytes{instance="2", mountpoint="/"}': "10000x900",
            'node_filesystem_avail_bytes{instance="3", mountpoint="/"}': "20x900",
            'node_filesystem_size_bytes{instance="3", mountpoint="/"}': "100x900",
        },
        silent=9,
        fires=120,
        times=2,
    ),
    "RecoveryDrillFails": Fault(
        {
            'recovery_drill_success{instance="1"}': "1 1 0x9",
            'recovery_drill_last_success_timestamp_seconds{instance="1"}': "0x11",
            'recovery_drill_success{instance="2"}': "1x11",
            'recovery_drill_last_success_timestamp_seconds{instance="2"}': f"{60 - 3 * 86400}x11",
        },
        silent=1,
        fires=2,
        times=2,
    ),
    "BackupStale": Fault(
        {
            'backup_interval_seconds{instance="1"}': "60x40",
            'backup_failed{instance="1", branch="fails"}': "0x16 1x20",
            'backup_complete_timestamp_seconds{instance="1", branch="fails"}': "0+60x40",
            'backup_complete_timestamp_seconds{instance="1", branch="overdue"}': "0x40",
            'backup_complete_timestamp_seconds{instance="1", branch="fresh"}': "0+60x40",
        },
        silent=26,
        fires=27,
        times=2,
    ),
    "BackupDrillFails": Fault({'backup_drill_failed{instance="1", branch="a"}': "0 0 1x9"}, silent=1, fires=2),
    "CertificateExpires": Fault(
        {'tls_certificate_not_after_seconds{instance="1"}': f"{14 * 86400 + 120}x9"},
        silent=2,
        fires=3,
    ),
    "CertificateNotRenewed": Fault(
        {
            'control_plane_acme_not_before_seconds{instance="1"}': "-86400x400",
            'control_plane_acme_not_after_seconds{instance="1"}': f"{86400 + 60}x400",
            'control_plane_acme_not_before_seconds{instance="has an older one"}': "-172800x400",
            'control_plane_acme_not_after_seconds{instance="has an older one"}': "60x400",
            'tls_certificate_not_after_seconds{job="proxy", instance="current"}': f"{86400 + 60}x400",
            'tls_certificate_not_after_seconds{job="compute_agent", instance="behind"}': "_ 60x400",
            'tls_certificate_not_after_seconds{job="safekeeper", instance="has another"}': "60x400",
        },
        silent=360,
        fires=361,
        times=2,
    ),
    "TokensNotAsked": Fault({'neon_tokens_asked{instance="1"}': "1 0x20"}, silent=15, fires=16),
    "TaskKeepsFailing": Fault({'neon_background_task_failures_total{task="x"}': "0x10 1+1x20"}, silent=14, fires=25),
}
NO_DRILL = Fault({'up{job="pageserver", instance="1"}': "1x4400"}, silent=3 * 1440 - 1, fires=3 * 1440)
NO_BACKUP_DRILL = Fault(
    {
        'backup_interval_seconds{instance="1"}': "60x4400",
        'backup_drill_last_success_timestamp_seconds{instance="1", branch="a"}': "-1000000x4400",
    },
    silent=3 * 1440 - 1,
    fires=3 * 1440,
)


def test_everybody_knows_the_same_alerts() -> None:
    names = [rule["alert"] for rule in RULES]
    assert names == re.findall(r"^## (\w+)$", (REPOSITORY / "docs/operate/alerts.md").read_text(), re.MULTILINE)
    assert sorted(names) == sorted(FAULTS)
    for rule in RULES:
        assert rule["annotations"]["runbook_url"].endswith(f"/consoles/index.html#{rule['alert']}")


def promtool(action: str, content: Any, directory: Path) -> None:
    """Have Prometheus's own tool judge a file."""
    if shutil.which("promtool") is None and not os.environ.get("CI"):
        pytest.skip("promtool is missing: tools/install-packages test")
    file = directory / "asked.yml"
    file.write_text(json.dumps(content))
    done = subprocess.run(["promtool", action, "rules", file], capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "fault"), [*FAULTS.items(), ("RecoveryDrillFails", NO_DRILL), ("BackupDrillFails", NO_BACKUP_DRILL)]
)
def test_it_fires_when_it_should_and_not_before(name: str, fault: Fault, tmp_path: Path) -> None:
    firing = f"count(ALERTS{{alertname='{name}', alertstate='firing'}})"
    questions = {
        "rule_files": [str(ALERTS)],
        "evaluation_interval": "1m",
        "tests": [
            {
                "interval": "1m",
                "input_series": [{"series": series, "values": values} for series, values in fault.series.items()],
                "promql_expr_test": [
                    {"expr": firing, "eval_time": f"{fault.silent}m", "exp_samples": []},
                    {"expr": firing, "eval_time": f"{fault.fires}m", "exp_samples": [{"labels": "{}", "value": fault.times}]},
                ],
            }
        ],
    }
    promtool("test", questions, tmp_path)
