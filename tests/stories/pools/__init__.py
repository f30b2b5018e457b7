"""The pools of HikariCP, SQLAlchemy and node-postgres, on the lab's network.

Each has WORKERS workers, which repeat a transaction of two statements with a pause of PAUSE_MS after it. For each request,
a worker prints `committed`, or `refused` if its first statement has failed, or `cut` if a later one has.
"""

import os
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from tests.harness.waiting import wait_until
from tests.stories.cluster import Cluster, Failed, say
from tests.stories.drivers import JDBC, Clientele

_HERE = Path(__file__).parent
_WORKERS = 2
_HIKARI = ":".join([JDBC, *(f"/usr/share/java/{name}.jar" for name in ("HikariCP", "slf4j-api", "slf4j-nop"))])
_JAVA = ["java", "-XX:TieredStopAtLevel=1", "-cp", _HIKARI, str(_HERE / "WithHikari.java")]
_PYTHON, _NODE = [sys.executable, str(_HERE / "with_sqlalchemy.py")], ["node", str(_HERE / "with_pg.cjs")]


@dataclass(frozen=True)
class _Pool:
    command: list[str]
    pause_ms: int
    may_fail: bool  #: it hands out a closed connection without a test, so each worker can lose one request that has not begun


_POOLS = {
    "HikariCP": _Pool(_JAVA, 1000, may_fail=False),
    "HikariCP, busy": _Pool(_JAVA, 50, may_fail=True),
    "SQLAlchemy": _Pool(_PYTHON, 1000, may_fail=True),
    "SQLAlchemy, pool_pre_ping": _Pool([*_PYTHON, "pre_ping"], 1000, may_fail=False),
    "node-postgres": _Pool(_NODE, 1000, may_fail=False),
}


@dataclass
class Pools:
    cluster: Cluster
    outputs: dict[str, Path] = field(default_factory=dict)

    def _counts(self, name: str) -> Counter[str]:
        return Counter(self.outputs[name].read_text().split())

    def go_on(self) -> None:
        before = {name: self._counts(name)["committed"] + _WORKERS for name in _POOLS}
        wait_until(lambda: all(self._counts(name)["committed"] > before[name] for name in _POOLS), "the pools to commit", 180)

    def judge(self) -> None:
        """After they have ended, of one drain of their proxy. A worker's last commit may lack its line."""
        stored, wrong = dict(self.cluster.ask("SELECT pool, count(*) FROM pools GROUP BY 1")), []
        for name, pool in _POOLS.items():
            counts = self._counts(name)
            say(f"{name}: {counts['committed']} requests committed, {counts['refused']} refused, {counts['cut']} cut off")
            is_stored = 0 <= stored[name] / 2 - counts["committed"] <= _WORKERS
            wrong += [name] * (counts["cut"] > 0 or counts["refused"] > _WORKERS * pool.may_fail or not is_stored)
        if wrong:
            raise Failed(f"requests of {'; '.join(wrong)} have failed: see {self.cluster.home / 'pools.log'}")


@contextmanager
def pools(clientele: Clientele) -> Iterator[Pools]:
    cluster = clientele.cluster
    cluster.ask("DROP TABLE IF EXISTS pools")
    cluster.ask("CREATE TABLE pools (pool text)")
    running = Pools(cluster)
    with ExitStack() as stack, (cluster.home / "pools.log").open("w") as log:
        for number, (name, pool) in enumerate(_POOLS.items()):
            running.outputs[name] = cluster.home / f"pool-{number}.out"
            insert = f"INSERT INTO pools SELECT '{name}' FROM pg_sleep(0.02)"
            variables = {"WORKERS": str(_WORKERS), "PAUSE_MS": str(pool.pause_ms), "INSERT": insert}
            output = stack.enter_context(running.outputs[name].open("w"))
            process: subprocess.Popen[bytes] = clientele.start(pool.command, variables, stdout=output, stderr=log)
            stack.enter_context(process)
            stack.callback(os.killpg, process.pid, signal.SIGKILL)
        running.go_on()
        yield running
        running.go_on()
