"""Postgres's regression database after our upgrade is what stock pg_upgrade makes of a full copy."""

import asyncio
import shutil

import psycopg
import pytest

from neon_services.ground.auth import Scope
from neon_services.ground.lsn import parse_lsn
from neon_services.local.processes import AS_USER, descendants, kill, make_directory
from neon_services.local.services import POSTGRES, SUPERUSER
from neon_services.pageserver.tenants.bootstrap import run_initdb
from tests.harness.ports import free_port
from tests.harness.waiting import is_running, wait_until
from tests.oracles.suites.servers import Server
from tests.oracles.suites.sources import fetch_tests
from tests.support.control_plane_support import running_whole
from tests.support.exported import unpack
from tests.support.upgrade_support import Upgradable, run_client, server_of, succeed

pytestmark = pytest.mark.long

#: What pg_upgrade refuses: the tests' own libraries are built for the old major. From 16 on, aclitem has another format, and a
#: child's column is generated only if its parent's is.
_MAKE_UPGRADABLE = r"""
alter table tab_core_types drop column aclitem;
drop table gtest_normal_child, gtest_normal_child2;
do $$declare found text; begin
    loop
        select oid::regprocedure into found from pg_proc where oid >= 16384 and probin like '/%' limit 1;
        exit when found is null;
        execute format('drop function %s cascade', found);
    end loop;
end$$"""
_WRITES = """update tenk1 set unique2 = unique2 + 20000 where unique1 % 3 = 0; delete from onek where ten = 3;
insert into array_index_op_test select * from array_index_op_test; insert into quad_point_tbl select p from kd_point_tbl"""


def psql(server, statement):
    return succeed(server, "psql", "-XAt", "-d", "regression", "-c", statement)


@pytest.fixture(scope="module")
def project():
    with running_whole("upgrade-regression") as whole:
        settings = {"compute_query_id": "regress"}  # with pg_stat_statements, EXPLAIN VERBOSE would print the identifiers
        made = Upgradable(whole, default_endpoint_settings={"suspend_timeout_seconds": -1, "pg_settings": settings})
        server = server_of(made, 15)
        outcomes = server.run_suite("regress", fetch_tests(15), whole.base / "results")
        assert sum(outcome.passed for outcome in outcomes.values()) > 190  # not those that need tablespaces
        psql(server, _MAKE_UPGRADABLE)
        made.work("suspend")
        yield made


def dump_after_stock_upgrade(project, branch, major):
    whole, old_major = project.whole, project.api("GET", project.of(branch))["branch"]["pg_version"]
    base = whole.base / f"stock-{branch}-{major}"
    old, new = base / "old", base / "new"
    make_directory(base)
    login = {"user": "tests", "password": whole.token(Scope.PAGESERVER_API), "sslmode": "disable"}
    command = "fullbackup {} {}".format(*whole.branch_of(project.path, branch))
    with (
        psycopg.connect(host="127.0.0.1", port=whole.ps_pg_port, autocommit=True, **login) as session,
        session.cursor().copy(command) as pieces,
    ):
        unpack(b"".join(pieces), old)
    asyncio.run(run_initdb(POSTGRES / f"{major}/bin", new, major))
    places = ("-b", POSTGRES / f"{old_major}/bin", "-d", old, "-D", new)
    run_client(major, "pg_upgrade", *places, "-U", SUPERUSER, "--link", "--no-sync", cwd=base, **AS_USER)
    stock = Server(major, base, free_port())
    succeed(stock, "pg_ctl", "-D", new, "-l", base / "log", "-o", f"-p {stock.port} -k {base} -h ''", "start")
    try:
        return stock.dump("regression")
    finally:
        succeed(stock, "pg_ctl", "-D", new, "-m", "immediate", "stop")


def lose_all_disks(project, branch):
    whole, control = project.whole, project.whole.control
    project.work("suspend", branch)
    for other in project.branches().values():
        end = parse_lsn(project.at_pageserver("GET", "", other["id"])["last_record_lsn"])
        wait_until(lambda i=other["id"], end=end: whole.offloaded(project.path, i) >= end, "WAL in the bucket", 120)
    for process in (control.proxy, control.agent, control.process, *whole.services):
        children = descendants(process.popen.pid)  # the agent's `rm` may still be deleting the suspended endpoint's files
        process.kill()
        kill(children)
        wait_until(lambda pids=children: not any(map(is_running, pids)), "the end of its children")
    for process in (control.agent, *whole.services):
        shutil.rmtree(process.directory)
    whole.start()
    control.operate("POST", "/recover", {}, timeout=300)


def assert_equal(one, other):
    """Without pytest's diff of many megabytes."""
    difference = next((pair for pair in zip(one.splitlines(), other.splitlines(), strict=False) if pair[0] != pair[1]), None)
    assert difference is None
    assert len(one) == len(other) > 5_000_000


@pytest.mark.parametrize("major", [17, 18])
def test_equal_dumps_and_amcheck_after_writes_recovery_compaction_and_detaching(project, major):
    branch = project.upgrade(major)
    server = server_of(project, major, branch)
    assert_equal(server.dump("regression"), dump_after_stock_upgrade(project, project.main, major))
    psql(server, f"create extension amcheck; {_WRITES}")
    psql(server, "vacuum tenk1, onek")
    expected = server.dump("regression")
    for step in (
        lambda: lose_all_disks(project, branch),
        lambda: project.at_pageserver("PUT", "/checkpoint?compact=true&force_image_layer_creation=true", branch),
        lambda: project.at_pageserver("PUT", "/detach_ancestor", branch),
        lambda: lose_all_disks(project, branch),
    ):
        step()
        project.work("restart", branch)
        server = server_of(project, major, branch)
        succeed(server, "pg_amcheck", "--heapallindexed", "regression")
        assert_equal(server.dump("regression"), expected)
    project.work("suspend", branch)
