"""The page of an endpoint that has differed on the pageserver. The report outlives the compute and the agent."""

import logging
import re
from pathlib import Path

from neon_services.compute_agent.wanted import Wanted
from neon_services.ground.durable import replace_durably
from neon_services.protocols.health import Cause, Problem

log = logging.getLogger(__name__)


class Finding:
    def __init__(self, path: Path) -> None:
        self._path, self._text = path, path.read_text() if path.exists() else ""

    @property
    def problem(self) -> Problem | None:
        advice = "dump its databases before it restarts, see docs/operate/verification.md"
        return Problem(Cause.VERIFICATION, f"{self._text}: {advice}", blocks_clients=False) if self._text else None

    def note(self, text: str) -> None:
        """Record a report. The first report stays until an empty one ends it."""
        if bool(text) != bool(self._text):
            self._text = text
            try:
                replace_durably(self._path, text.encode()) if text else self._path.unlink(missing_ok=True)
            except OSError as error:
                log.error("cannot update %s: %s", self._path, error)

    def end_if_accepted(self, wanted: Wanted) -> None:
        for setting in (wanted.config["spec"].get("cluster") or {}).get("settings") or ():
            is_ours = isinstance(setting, dict) and str(setting.get("name")).lower() == "neon.verify_interval"
            if is_ours and re.fullmatch("0+ ?[a-z]*", str(setting.get("value"))):
                self.note("")
