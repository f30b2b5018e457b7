"""psql, asyncpg, node-postgres and JDBC with their default settings, on the lab's network.

Each runs the statements that it gets, one a line, in one session. After an error it connects again and commits a row instead,
as often as it takes. Then it prints a line with the number of errors.
"""

import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from tests.stories.cluster import LAB, Cluster, Failed

COMMIT = "INSERT INTO drivers VALUES (1)"
_HERE = Path(__file__).parent
JDBC = "/usr/share/java/postgresql.jar"
# psql has no session between statements here, because it would hide from the script that it has connected again.
_PSQL = """
while read -r statement; do
    errors=0
    until psql -Xqo /dev/null "$URI" -c "$statement" </dev/null; do errors=$((errors + 1)) statement=$COMMIT; sleep 0.1; done
    echo $errors
done
"""


class Drivers:
    """All four."""

    def __init__(self, running: dict[str, subprocess.Popen[bytes]]) -> None:
        self._running = running
        self.names = [*running]

    def send(self, statement: str = COMMIT) -> None:
        for process in self._running.values():
            assert process.stdin is not None
            process.stdin.write(f"{statement}\n".encode())

    def finish(self, patience_s: float = 60) -> dict[str, tuple[float, int]]:
        """Of each driver: the seconds from now until it has finished, and its errors."""
        began, done = time.monotonic(), {}
        waiting = {process.stdout: name for name, process in self._running.items() if process.stdout}
        while waiting:
            if not (ready := select.select([*waiting], [], [], max(0, began + patience_s - time.monotonic()))[0]):
                raise Failed(f"{', '.join(waiting.values())} did not commit within {patience_s:.0f} s")
            for output in ready:
                done[waiting.pop(output)] = round(time.monotonic() - began, 1), int(output.readline())
        return done


class Clientele:
    """Starts clients on the lab's network. Only for them, the endpoint's name resolves to the address."""

    def __init__(self, cluster: Cluster, uri: str, address: str, authority: Path) -> None:
        place, parts = cluster.home / "drivers", urlsplit(uri)
        if not place.exists():
            packages = ("asyncpg==0.32.0", "SQLAlchemy==2.1.11")
            subprocess.run([sys.executable, "-m", "pip", "install", "-q", "--target", place, *packages], check=True)
            subprocess.run(
                ["npm", "install", "--silent", "--no-audit", "--no-fund", "--prefix", place, "pg@8.23.1"], check=True
            )
        self.cluster, self._hosts = cluster, place / "hosts"
        self._hosts.write_text(f"{address} {parts.hostname}\n")
        login = f"user={parts.username}&password={parts.password}"
        self._environment = cluster.environment | {
            "URI": uri,
            "JDBC_URL": f"jdbc:postgresql://{parts.hostname}{parts.path}?{parts.query}&{login}",
            "PYTHONPATH": str(place),
            "NODE_PATH": str(place / "node_modules"),
            "NODE_EXTRA_CA_CERTS": str(authority),
        }

    def start(self, command: list[str], variables: dict[str, str], **streams: Any) -> subprocess.Popen[bytes]:
        resolving = ["unshare", "--mount", "sh", "-ec", 'mount --bind "$0" /etc/hosts; exec "$@"', str(self._hosts)]
        argv = [*LAB, "run", "--", *resolving, *command]
        return subprocess.Popen(argv, env=self._environment | variables, start_new_session=True, **streams)


@contextmanager
def drivers(clientele: Clientele) -> Iterator[Drivers]:
    commands = {
        "psql": ["sh", "-c", _PSQL],
        "asyncpg": [sys.executable, str(_HERE / "with_asyncpg.py")],
        "node-postgres": ["node", str(_HERE / "with_pg.cjs")],
        "JDBC": ["java", "-cp", JDBC, str(_HERE / "WithJdbc.java")],
    }
    with ExitStack() as stack, (clientele.cluster.home / "drivers.log").open("a") as log:
        running = {}
        for name, command in commands.items():
            process = clientele.start(
                command, {"COMMIT": COMMIT}, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, bufsize=0
            )
            running[name] = stack.enter_context(process)
            stack.callback(os.killpg, process.pid, signal.SIGKILL)
        started = Drivers(running)
        started.send()
        started.finish(120)
        yield started
