"""How long the parts of a start took."""

import time
from dataclasses import dataclass, field


def milliseconds_since(started_s: float) -> int:
    """Return the milliseconds since a reading of the monotonic clock."""
    return round((time.monotonic() - started_s) * 1000)


@dataclass(slots=True)
class StartTimes:
    """The durations of the parts of a start, as ``GET /metrics.json`` shows them."""

    sync_safekeepers_ms: int = 0
    basebackup_ms: int = 0
    basebackup_bytes: int = 0
    build_data_directory_ms: int = 0
    start_postgres_ms: int = 0
    config_ms: int = 0
    total_startup_ms: int = 0
    started_s: float = field(default_factory=time.monotonic)
    adopted: bool = False  #: the compute has started with the parked files of its earlier run

    def describe(self) -> dict[str, int]:
        """Return the times in upstream Neon's fields. Those of steps that do not exist here are 0."""
        return {
            "wait_for_spec_ms": 0,
            "sync_sk_check_ms": 0,
            "sync_safekeepers_ms": self.sync_safekeepers_ms,
            "pageserver_connect_micros": 0,
            "basebackup_ms": self.basebackup_ms,
            "basebackup_bytes": self.basebackup_bytes,
            "build_data_directory_ms": self.build_data_directory_ms,
            "start_postgres_ms": self.start_postgres_ms,
            "config_ms": self.config_ms,
            "total_startup_ms": self.total_startup_ms,
            "load_ext_ms": 0,
            "num_ext_downloaded": 0,
            "largest_ext_size": 0,
            "total_ext_download_size": 0,
        }
