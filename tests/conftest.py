"""What all tests share: the compiled libraries of this clone, fixed seeds, and the rule that a skip is a failure."""

import contextlib
import os
import shutil
import tempfile
from collections.abc import Generator, Iterator
from pathlib import Path
from unittest.mock import patch

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from tests.harness import seeds

_KEPT_SEEDS = seeds.kept()
_OWN_BASETEMP = pytest.StashKey[str]()

# No deadline: on a busy machine an example may take seconds, which says nothing about what is tested.
# No database: it would make a run depend on the runs before it.
settings.register_profile(
    "patient",
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    database=None,
    derandomize=seeds.requested() is None,
    print_blob=True,
)
settings.load_profile("patient")

os.environ["NEON_LIB_DIR"] = str(Path(os.environ.get("NEON_LIB_DIR") or Path(__file__).parents[1] / "build" / "lib").resolve())
os.environ.update(seeds.postgres_environment())


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Set options before their plugins read them."""
    if seeds.requested() is not None:
        config.option.hypothesis_seed = str(seeds.current())
    if not config.option.basetemp:
        # Every start of pytest makes its shared directory private, which locks the user postgres out of a concurrent run.
        config.option.basetemp = config.stash[_OWN_BASETEMP] = tempfile.mkdtemp(prefix="pytest-")


def pytest_collection_finish(session: pytest.Session) -> None:
    """Hypothesis also draws the constants of all our imported modules, so a late import would change the examples of others."""
    if any(item.get_closest_marker("hypothesis") for item in session.items):
        constants = providers._get_local_constants()
        providers._get_local_constants = lambda: constants


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session: pytest.Session) -> None:
    """The files of a failed run stay, because its report refers to them."""
    if _OWN_BASETEMP in session.config.stash and not session.testsfailed:
        shutil.rmtree(session.config.stash[_OWN_BASETEMP], ignore_errors=True)  # tests may leave read-only directories


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if seeds.requested() is not None:
        terminalreporter.write_line(f"to repeat this run: NEON_SEED={seeds.current()}")


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Run a test once more for each seed with which it has failed."""
    if kept := _KEPT_SEEDS.get(metafunc.definition.nodeid):
        metafunc.parametrize("kept_seed", [None, *kept], ids=["usual-seed", *map(str, kept)], indirect=True)


@pytest.fixture(autouse=True)
def kept_seed(request: pytest.FixtureRequest) -> Iterator[None]:
    if (seed := getattr(request, "param", None)) is None:
        yield
        return
    with patch.dict(os.environ, NEON_SEED=str(seed)):
        os.environ.update(seeds.postgres_environment())
        yield


def _fail_if_skipped(report: pytest.TestReport | pytest.CollectReport) -> None:
    if os.environ.get("NEON_ALLOW_SKIPS"):
        return
    if hasattr(report, "wasxfail"):
        report.outcome, report.longrepr = "failed", f"an expected failure counts as a failure: {report.wasxfail}"
        del report.wasxfail  # with it, pytest would not count the failure
    elif report.skipped:
        reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else report.longrepr
        report.outcome, report.longrepr = "failed", f"a skip counts as a failure, unless NEON_ALLOW_SKIPS is set. {reason}"


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    _fail_if_skipped(report)
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    _fail_if_skipped(report)
    return report


@pytest.fixture(autouse=True)
def _working_directory_stays():
    """The ``main`` of a service changes it, and later tests start programs that import ``tests`` from there."""
    with contextlib.chdir(Path.cwd()):
        yield
