"""A running system on which scripts are run one after another, each in a project of its own."""

import contextlib
import re
import shutil
from collections import Counter
from collections.abc import Iterator

from tests.oracles.differential import contents, publisher
from tests.oracles.differential.branches import Branches
from tests.oracles.differential.difference import Difference
from tests.oracles.differential.followers import Follower
from tests.oracles.differential.initial import InitialClusters
from tests.oracles.differential.runner import Runner
from tests.oracles.differential.script import Script
from tests.oracles.differential.shrink import Failure
from tests.oracles.differential.stock import StockServers
from tests.support.control_plane_support import Whole, running_whole
from tests.support.failover_support import Redundant, running_redundant

_LOG_LINES = 8
CACHE_LIMIT_MB = 20  # little more than what cannot be evicted: first pages and maps take up to 3 MB in each of six databases


class Bench:
    """Runs scripts."""

    def __init__(self, whole: Whole) -> None:
        self._whole, self.major = whole, whole.major
        self.has_standbys = isinstance(whole, Redundant)
        self._clusters = InitialClusters(whole.base / "initial", whole.major)
        self.tally: Counter[str] = Counter()

    def run(self, script: Script) -> Failure | None:
        """The first difference, if there is one. ``tally`` then says what was done."""
        self.tally = Counter()
        try:
            with contextlib.ExitStack() as cleanup:
                self._run(script, cleanup)
        except Difference as difference:
            detail = "\n".join([str(difference), *getattr(difference, "__notes__", [])])
            return Failure(difference.check, self.tally["steps"], detail)
        return None

    def _run(self, script: Script, cleanup: contextlib.ExitStack) -> None:
        directory, fresh = self._whole.base / "stock", self._clusters.get(None)
        directory.mkdir()
        cleanup.callback(shutil.rmtree, directory)
        stock = StockServers(directory, self._whole.major, cleanup)
        try:
            branches = Branches(self._whole, stock, self._clusters.get(script.start), cleanup, imported=bool(script.start))
            feed = publisher.Publisher(lambda: stock.launch(fresh, publisher.SETTINGS))
            runner = Runner(branches, feed, Follower(self._whole, cleanup), contents.initdb_settings(fresh), self.tally)
            runner.begin()
            for step in script.steps:
                runner.run(step)
            runner.end()
            self._expect_no_finding()
        except Difference as difference:
            if difference.__cause__ is not None:  # the logs go with the project
                difference.add_note(self._logs())
            raise

    def _expect_no_finding(self) -> None:
        """Of the product's own verification: after equal answers, that is a hidden fault or a false alarm."""
        for path in (self._whole.pageserver.log, *self._whole.base.glob("**/compute_agent/ep-*.log")):
            if found := re.search(
                r"(?m)^.*(failed verification|differs on the pageserver).*", path.read_text(errors="replace")
            ):
                raise Difference("verification", found[0])

    def _logs(self) -> str:
        """The ends of the logs that say why something failed: the pageserver's, and that of the compute that wrote last."""
        computes = sorted(self._whole.base.glob("**/compute_agent/ep-*.log"), key=lambda path: path.stat().st_mtime)
        paths = [self._whole.pageserver.log, *computes[-1:]]
        ends = {path.name: path.read_text(errors="replace").splitlines()[-_LOG_LINES:] for path in paths}
        return "\n".join(f"--- {name}\n" + "\n".join(lines) for name, lines in ends.items())


@contextlib.contextmanager
def running_bench(*, standbys: bool = False, major: int | None = None) -> Iterator[Bench]:
    """Start the whole system, and remove it at the end. With ``standbys`` a killed compute fails over to one."""
    running = running_redundant if standbys else running_whole
    with running("differential", agent_options=("--cache-limit-mb", str(CACHE_LIMIT_MB))) as whole:
        whole.major = major or whole.major
        yield Bench(whole)
