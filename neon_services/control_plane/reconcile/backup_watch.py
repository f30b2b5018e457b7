"""The problems of the scheduled backups that run on this control plane's host."""

import asyncio
import time
from pathlib import Path

import msgspec

from neon_services.protocols.backup_reports import BACKUPS_FILE, DRILLS_FILE, BackupReport, DrillReport, judge_backups
from neon_services.protocols.health import Cause, Problem

_PERIOD_S = 2.0


class BackupWatch:
    """Reads the reports in the background, so that a hung disk delays no diagnosis."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.problems: list[Problem] = []

    async def run(self) -> None:
        """Check the scheduled backups periodically, until cancelled."""
        while True:
            self.problems = await asyncio.to_thread(self._judge)
            await asyncio.sleep(_PERIOD_S)

    def _judge(self) -> list[Problem]:
        try:
            report = msgspec.json.decode(self._read(BACKUPS_FILE), type=BackupReport)
            drills = msgspec.json.decode(self._read(DRILLS_FILE), type=dict[str, DrillReport])
        except (OSError, msgspec.DecodeError) as error:
            return [Problem(Cause.BACKUP, f"cannot read the backup reports in {self._directory}: {error}", False)]
        return judge_backups(report, drills, time.time())

    def _read(self, name: str) -> bytes:
        try:
            return (self._directory / name).read_bytes()
        except FileNotFoundError:
            return b"{}"
