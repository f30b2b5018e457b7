"""What scheduled backups and their drills report in files on their host, and the problems that follow from it."""

from collections.abc import Iterator, Mapping

import msgspec

from neon_services.protocols.health import MESSAGE_CHARACTERS, Cause, Problem

SCHEDULE_DIRECTORY = "/var/lib/neon-recovery-drill"  #: where node_exporter reads text files
BACKUPS_FILE, DRILLS_FILE = "backups.json", "drills.json"
_OVERDUE_S = 900  # beyond the interval, as in the alert BackupStale


class BranchReport(msgspec.Struct):
    complete_s: float = 0  #: the target has every commit before this time
    base_s: float = 0
    error: str = ""


class BackupReport(msgspec.Struct):
    interval_s: float = 0
    branches: dict[str, BranchReport] = {}


class DrillReport(msgspec.Struct):
    passed_s: float = 0  #: the last time
    error: str = ""


def judge_backups(report: BackupReport, drills: Mapping[str, DrillReport], now_s: float) -> list[Problem]:
    return [
        Problem(Cause.BACKUP, text[: 10 * MESSAGE_CHARACTERS], blocks_clients=False) for text in _faults(report, drills, now_s)
    ]


def _faults(report: BackupReport, drills: Mapping[str, DrillReport], now_s: float) -> Iterator[str]:
    for name, branch in report.branches.items():
        if branch.error:
            yield f"the backup of {name} failed: {branch.error}"
        elif not branch.complete_s:
            yield f"{name} has no complete backup yet"
        elif now_s - branch.complete_s > report.interval_s + _OVERDUE_S:
            yield f"the backup of {name} is overdue: see BackupStale in docs/operate/alerts.md"
        if name in drills and drills[name].error:
            yield f"the drill could not restore the backup of {name}: {drills[name].error}"
