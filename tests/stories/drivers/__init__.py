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
from urllib.parse import urlsplit

from tests.stories.cluster import LAB, Cluster, Failed

COMMIT = "INSERT INTO drivers VALUES (1)"
_HERE = Path(__file__).parent
_JDBC = "/usr/share/java/postgresql.jar"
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


@contextmanager
def drivers(cluster: Cluster, uri: str, address: str, authority: Path) -> Iterator[Drivers]:
    """Only for them, the endpoint's name resolves to the address."""
    place, parts = cluster.home / "drivers", urlsplit(uri)
    if not place.exists():
        subprocess.run([sys.executable, "-m", "pip", "install", "-q", "--target", place, "asyncpg==0.30.0"], check=True)
        subprocess.run(["npm", "install", "--silent", "--no-audit", "--no-fund", "--prefix", place, "pg@8.16.3"], check=True)
    (place / "hosts").write_text(f"{address} {parts.hostname}\n")
    environment = cluster.environment | {
        "URI": uri,
        "COMMIT": COMMIT,
        "PYTHONPATH": str(place),
        "NODE_PATH": str(place / "node_modules"),
        "NODE_EXTRA_CA_CERTS": str(authority),
    }
    jdbc = f"jdbc:postgresql://{parts.hostname}{parts.path}?{parts.query}&user={parts.username}&password={parts.password}"
    commands = {
        "psql": ["sh", "-c", _PSQL],
        "asyncpg": [sys.executable, str(_HERE / "with_asyncpg.py")],
        "node-postgres": ["node", str(_HERE / "with_pg.cjs")],
        "JDBC": ["java", "-cp", _JDBC, str(_HERE / "WithJdbc.java"), jdbc],
    }
    resolving = ["unshare", "--mount", "sh", "-ec", 'mount --bind "$0" /etc/hosts; exec "$@"', str(place / "hosts")]
    with ExitStack() as stack, (cluster.home / "drivers.log").open("a") as log:
        running = {}
        for name, command in commands.items():
            streams = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log, "bufsize": 0}
            process = subprocess.Popen(
                [*LAB, "run", "--", *resolving, *command], env=environment, start_new_session=True, **streams
            )
            running[name] = stack.enter_context(process)
            stack.callback(os.killpg, process.pid, signal.SIGKILL)
        started = Drivers(running)
        started.send()
        started.finish(120)
        yield started
