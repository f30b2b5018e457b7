"""``compute_agent.start_precedence``: a start pauses no other endpoint any more, so this does nothing."""

import contextlib
from pathlib import Path

LINK, PAUSE_MAX_S, FIRST_QUERY_S = "pgdata.pause", 0.0, 0.0


class StartPrecedence:
    """The CPU weights of the endpoints' cgroups decide who runs."""

    def __init__(self, workdir: Path, clock: object = None, busy: object = None) -> None:
        pass

    def enrol(self, directory: Path, reserved_units: float) -> None:
        pass

    def taken(self) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext()
