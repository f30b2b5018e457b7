"""The results of scheduled backups and drills: files that ``neon-admin status`` and node_exporter read.

A backup writes the metrics of both, so that those of a branch end with its schedule.
"""

import time
from pathlib import Path
from typing import TypeVar

import msgspec

from neon_services.admin.backup.catalog import format_time
from neon_services.admin.client import read_file
from neon_services.admin.output import Result
from neon_services.ground.durable import replace_durably

T = TypeVar("T")

_BACKUPS, _DRILLS, _METRICS = "backups.json", "drills.json", "backup.prom"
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


def _read(path: Path, kind: type[T], absent: T) -> T:
    return msgspec.json.decode(read_file(path), type=kind) if path.exists() else absent


def _write(path: Path, content: bytes) -> None:
    replace_durably(path, content)
    path.chmod(0o644)


def read_backups(directory: Path) -> BackupReport:
    return _read(directory / _BACKUPS, BackupReport, BackupReport())


def read_drills(directory: Path) -> dict[str, DrillReport]:
    return _read(directory / _DRILLS, dict[str, DrillReport], {})


def write_drills(directory: Path, drills: dict[str, DrillReport]) -> None:
    _write(directory / _DRILLS, msgspec.json.encode(drills))


def write_backups(directory: Path, report: BackupReport) -> None:
    _write(directory / _BACKUPS, msgspec.json.encode(report))


def write_metrics(directory: Path, text: bytes) -> None:
    _write(directory / _METRICS, text)


def backup_status(directory: Path | None) -> Result:
    """A note for each scheduled branch, and the problems."""
    result = Result()
    if directory is None:
        return result
    report, drills = read_backups(directory), read_drills(directory)
    for name, branch in report.branches.items():
        drill, age_s = drills.get(name, DrillReport()), time.time() - branch.complete_s
        if branch.complete_s:
            restored = f"last restored it at {format_time(drill.passed_s)}" if drill.passed_s else "has not restored it yet"
            result.notes.append(f"The backup of {name} is {age_s:.0f} s old. The drill {restored}.")
        if branch.error:
            result.problems.append(f"the backup of {name} failed: {branch.error}")
        elif not branch.complete_s:
            result.problems.append(f"{name} has no complete backup yet")
        elif age_s > report.interval_s + _OVERDUE_S:
            result.problems.append(f"the backup of {name} is overdue: see BackupStale in docs/operate/alerts.md")
        if drill.error:
            result.problems.append(f"the drill could not restore the backup of {name}: {drill.error}")
    return result
