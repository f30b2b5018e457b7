"""Postgres's regression suite runs at the source during and after the first copy. Branches equal point-in-time recovery."""

import contextlib
import subprocess
import uuid
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from tests.harness.waiting import wait_until
from tests.integration.follow.regression_source import run_regression
from tests.oracles.suites.sources import fetch_tests
from tests.support.follow_support import AMCHECK, assert_same, plain_dump

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]

MOMENTS = 20
#: After recovery, some minor releases of stock Postgres have no row in an unlogged sequence.
DUMP = ("--no-subscriptions", "--no-unlogged-table-data")
HAS_TABLES = "select 1 from pg_class where relname = 'tenk1' and relpages > 0"


def restore_point(source):
    """Its name and LSN. The commit writes it out."""
    name = uuid.uuid4().hex
    return name, source.sql(f"select pg_create_restore_point('{name}')::text, txid_current()")[0][0]


def run_suite_and_follow(source, follow, results):
    """The project, and restore points with their LSNs from the end of its first copy on."""
    tests, points, project = fetch_tests(source.major), [], None
    with ThreadPoolExecutor(1) as threads:
        while len(points) < MOMENTS:
            suite = threads.submit(run_regression, source, tests, results)
            if project is None:
                wait_until(lambda: source.sql(HAS_TABLES, database="regression"), "the suite's tables", 300)
                project = follow(source, waits=False).wait_for(timeout=300)
            while not wait([suite], timeout=0.3).done:
                points.append(wait_until(lambda: restore_point(source), "a restore point"))
            passed = [outcome.passed for outcome in suite.result().values()]
            print(f"{sum(passed)} of {len(passed)} tests pass, with {source.log_text().count('by signal')} crashes")
            assert sum(passed) > len(passed) / 2  # as in tests.oracles.suites; tablespaces and borrowed tests fail
    points.append(restore_point(source))
    source.sql("select pg_switch_wal()")
    return project, [points[(len(points) - 1) * number // (MOMENTS - 1)] for number in range(MOMENTS)]


@contextlib.contextmanager
def recovered(base, source, name):
    pristine = base.pgdata.with_name("pristine")
    subprocess.run(["cp", "-a", base.pgdata, pristine], check=True)
    (base.pgdata / "recovery.signal").touch()
    base.configure(restore_command=f"cp {source.pgdata}/pg_wal/%f %p", recovery_target_name=name)
    base.start("-c recovery_target_action=promote -c hot_standby=off -c autovacuum=off -c max_logical_replication_workers=0")
    try:
        wait_until(lambda: base.sql("select not pg_is_in_recovery()")[0][0], "recovery", 300)
        yield base
    finally:
        base.stop("immediate")
        subprocess.run(["rm", "-rf", base.pgdata], check=True)
        pristine.rename(base.pgdata)


def test_twenty_moments(sources, follow):
    source = sources.primary("--data-checksums", wal_keep_size="10GB", wal_compression="pglz", jit="off")
    (source.pgdata / "pg_tblspc").chmod(0o500)  # a tablespace would stop following
    source.sql("alter database template0 allow_connections true")
    source.sql("create extension amcheck", database="template0")
    source.sql("alter database template0 allow_connections false")
    base = sources.copy(source)
    project, points = run_suite_and_follow(source, follow, sources.directory / "results")
    project.wait_for().notes()

    def of_stock(name):
        with recovered(base, source, name) as stock:
            if stock.sql("select 1 from pg_database where datname = 'regression' and datconnlimit <> -2"):
                return plain_dump(stock.program("pg_dump", *DUMP, "regression").stdout)
            return None  # between two runs of the suite

    dumps = set()
    with ThreadPoolExecutor(1) as threads:
        for name, lsn in points:
            theirs = threads.submit(of_stock, name)
            with project.short_branch(parent_lsn=lsn) as branch:
                project.sql("select", branch=branch)
                if theirs.result() is not None:
                    ours = project.program(source, "pg_dump", branch, *DUMP, database="regression")
                    assert_same(plain_dump(ours), theirs.result())
                    if complaints := project.check(source, branch, "regression"):  # some tests make indexes that fail
                        with recovered(base, source, name) as stock:
                            assert complaints == stock.program(*AMCHECK, "regression", check=False).stdout
                    dumps.add(hash(tuple(theirs.result())))
    assert len(dumps) > MOMENTS // 2
