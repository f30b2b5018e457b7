"""The results of scheduled backups and drills: files that ``neon-admin status``, the control plane and node_exporter read.

A backup writes the metrics of both, so that those of a branch end with its schedule.
"""

import time
from pathlib import Path
from typing import TypeVar

import msgspec

from neon_services.admin.backup.catalog import format_time
from neon_services.admin.client import read_file
from neon_services.developer.output import Result
from neon_services.ground.durable import replace_durably
from neon_services.protocols.backup_reports import BACKUPS_FILE, DRILLS_FILE, BackupReport, DrillReport, judge_backups

T = TypeVar("T")

EVERY_DEFAULT = "*"  #: this name stands for the default branch of every project
_METRICS = "backup.prom"


def _read(path: Path, kind: type[T], absent: T) -> T:
    return msgspec.json.decode(read_file(path), type=kind) if path.exists() else absent


def _write(path: Path, content: bytes) -> None:
    staged = path.with_name(f"{path.name}.new")
    staged.touch()
    staged.chmod(0o644)  # before the rename: other users read the file at any moment
    replace_durably(path, content)


def read_backups(directory: Path) -> BackupReport:
    return _read(directory / BACKUPS_FILE, BackupReport, BackupReport())


def read_drills(directory: Path) -> dict[str, DrillReport]:
    return _read(directory / DRILLS_FILE, dict[str, DrillReport], {})


def write_drills(directory: Path, drills: dict[str, DrillReport]) -> None:
    _write(directory / DRILLS_FILE, msgspec.json.encode(drills))


def write_backups(directory: Path, report: BackupReport) -> None:
    _write(directory / BACKUPS_FILE, msgspec.json.encode(report))


def write_metrics(directory: Path, text: bytes) -> None:
    _write(directory / _METRICS, text)


def backup_status(directory: Path | None) -> Result:
    """Return a note for each scheduled branch, and the problems."""
    result = Result()
    if directory is None:
        return result
    report, drills = read_backups(directory), read_drills(directory)
    result.problems = [problem.message for problem in judge_backups(report, drills, time.time())]
    for name, branch in report.branches.items():
        drill, age_s = drills.get(name, DrillReport()), time.time() - branch.complete_s
        if branch.complete_s:
            restored = f"last restored it at {format_time(drill.passed_s)}" if drill.passed_s else "has not restored it yet"
            result.notes.append(f"The backup of {name} is {age_s:.0f} s old. The drill {restored}.")
    return result
