"""The metrics of scheduled backups, for node_exporter's textfile collector."""

from prometheus_client import CollectorRegistry, Gauge, generate_latest

from neon_services.protocols.backup_reports import BackupReport, DrillReport

_REGISTRY = CollectorRegistry()


def _gauge(name: str, text: str) -> Gauge:
    return Gauge(name, text, ["branch"], registry=_REGISTRY)


INTERVAL = Gauge("backup_interval_seconds", "Time between scheduled backups", registry=_REGISTRY)
FAILED = _gauge("backup_failed", "1 if the last backup failed")
COMPLETE = _gauge("backup_complete_timestamp_seconds", "The backup has every commit before this time; 0 without a backup")
BASE = _gauge("backup_base_timestamp_seconds", "Time of the newest base backup")
DRILL_FAILED = _gauge("backup_drill_failed", "1 if the last restore with stock Postgres failed")
DRILL_PASSED = _gauge("backup_drill_last_success_timestamp_seconds", "When stock Postgres last restored the backup, or 0")


def exposition(report: BackupReport, drills: dict[str, DrillReport]) -> bytes:
    INTERVAL.set(report.interval_s)
    for name, branch in report.branches.items():
        drill = drills.get(name, DrillReport())
        FAILED.labels(name).set(bool(branch.error))
        COMPLETE.labels(name).set(branch.complete_s)
        BASE.labels(name).set(branch.base_s)
        DRILL_FAILED.labels(name).set(bool(drill.error))
        DRILL_PASSED.labels(name).set(drill.passed_s)
    return generate_latest(_REGISTRY)
