"""The README's pgbench, which never reconnects: it shows that maintenance ends no session."""

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from tests.harness.manual import documented
from tests.harness.waiting import wait_until
from tests.stories.cluster import LAB, Cluster, Failed, say


def create_tables(cluster: Cluster) -> None:
    cluster.lab("run", "--", "pgbench", "-iq", cluster.connection.read_text().strip())


@contextmanager
def no_errors(cluster: Cluster, what: str) -> Iterator[None]:
    """pgbench commits before and after the block, in the same sessions."""

    def count() -> int:
        return cluster.ask("SELECT count(*) FROM pgbench_history")[0][0]

    def commits() -> int:
        before = count()
        wait_until(lambda: output.read_text() or count() > before + 20, "commits of pgbench", 120)
        if output.read_text():
            raise Failed(f"{what}: {output.read_text()}")
        return before

    output = cluster.home / "pgbench.log"
    command = [*LAB, "run", "--", "sh", "-c", documented("pgbench -nN")]
    environment = cluster.environment | {"DATABASE_URL": cluster.connection.read_text().strip()}
    with output.open("w") as log, subprocess.Popen(command, env=environment, stderr=log, start_new_session=True) as clients:
        try:
            first = commits()
            yield
            say(f"{what}: no error in {commits() - first} transactions of pgbench")
        finally:
            os.killpg(clients.pid, signal.SIGKILL)
