"""``neon-local`` as a process with a directory of its own."""

import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import psycopg
import pytest

from neon_services.local.processes import end_leftovers, find_marked
from tests.harness.waiting import wait_until


class Local:
    """The command with a directory of its own."""

    def __init__(self, data: Path) -> None:
        self.data = data
        self.argv = [sys.executable, "-m", "neon_services.local", "--data", str(data)]
        self.output = data.with_suffix(".output")
        self.popen: subprocess.Popen[bytes] | None = None

    def launch(self) -> None:
        """Start it."""
        with self.output.open("wb") as output:
            self.popen = subprocess.Popen(self.argv, stdout=output, stderr=subprocess.STDOUT, start_new_session=True)

    def start(self, patience_s: float = 90) -> str:
        """Start it; the connection string that it prints."""
        self.launch()

        def connstr() -> str | None:
            assert self.popen is not None and self.popen.poll() is None, self.text
            found = re.search(r"psql '(\S+)'", self.text)
            return found[1] if found else None

        return wait_until(connstr, "the connection string", patience_s)

    @property
    def text(self) -> str:
        return self.output.read_text()

    def signal(self, number: signal.Signals) -> None:
        assert self.popen is not None
        self.popen.send_signal(number)

    def wait(self) -> int:
        """The exit code; nothing of it lives then."""
        assert self.popen is not None
        code = self.popen.wait(60)
        assert find_marked(self.data) == []
        return code

    def close(self) -> None:
        if self.popen is not None and self.popen.poll() is None:
            self.popen.kill()
            self.popen.wait()
        end_leftovers(self.data)


@pytest.fixture
def local() -> Iterator[Local]:
    with tempfile.TemporaryDirectory(prefix="neon-local-") as text:
        Path(text).chmod(0o755)
        with closing(Local(Path(text).resolve() / "data")) as made:
            yield made


def execute(connstr: str, sql: str) -> list[tuple[object, ...]]:
    with psycopg.connect(connstr, autocommit=True, connect_timeout=10) as connection:
        cursor = connection.execute(sql)
        return cursor.fetchall() if cursor.description else []
