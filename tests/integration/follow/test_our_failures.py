"""Following goes on when our side fails, and the source never waits for it."""

import re
import subprocess

import pytest

from neon_services.ground.lsn import parse_lsn
from neon_services.local.processes import AS_USER, REPOSITORY
from tests.harness.waiting import wait_until
from tests.support.failover_support import Machine, running_redundant

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]


@pytest.fixture(scope="module")
def whole():
    with running_redundant("follow") as running:
        yield running


@pytest.fixture
def source(sources):
    made = sources.primary(checkpoint_timeout="30s")
    made.program("pgbench", "-iq", "shop")
    made.sql("checkpoint")
    return made


def host_of(project):
    return project.whole.hosts[project.whole.state().project(project.id).follow.compute_host]


def restart(machine):
    machine.kill()
    machine.start()


def test_a_throttled_first_copy_shows_progress_and_survives_a_restart(whole, source, follow):
    project = follow(source, waits=False, max_rate_mb=8)
    status = wait_until(lambda: (found := project.status())["copied_bytes"] and found, "the copy to begin")
    assert status["state"] == "copying" and status["copied_bytes"] < status["total_bytes"]
    assert project.refused("POST", f"{project.path}/branches", {})[0] == 423
    restart(whole.pageservers[1])
    project.wait_for(timeout=180).assert_equals(source)
    assert len(source.slots()) == 1


@pytest.mark.parametrize("way", ["archive", "files", "files of a standby"])
def test_a_first_copy_goes_on_where_it_was(whole, sources, source, follow, way):
    """The source changes what is copied and what is not, while its connection breaks and the follower is killed."""
    if way != "archive":
        source.sql(re.search(r"GRANT.* pg_backup_start[^;]*", (REPOSITORY / "docs/use/follow.md").read_text())[0])
    source.sql("alter system set checkpoint_completion_target = 0", "select pg_reload_conf()")
    server = sources.standby(source) if "standby" in way else source
    project, failed_at = follow(server, waits=False, max_rate_mb=4), []
    end_sessions = "select pg_terminate_backend(pid) from pg_stat_activity where usename = 'mover'"
    for number, fail in enumerate((lambda: server.sql(end_sessions), lambda: restart(host_of(project)))):
        wait_until(lambda mib=10 + 12 * number: project.status()["copied_bytes"] > mib << 20, "progress", 120)
        assert bool(server.sql("table pg_stat_progress_basebackup")) == (way == "archive" or not number)
        failed_at += source.sql("select pg_current_wal_insert_lsn()")[0]
        fail()
        source.sql("update pgbench_accounts set abalance = abalance + 1 where aid % 50 = 0", "vacuum full pg_class, orders")
        source.sql(f"delete from pgbench_accounts where aid > {90000 - 9000 * number}", "vacuum pgbench_accounts")
        source.sql(f"create table t{number} as select 1", f"create unlogged table u{number} as select 1", "checkpoint")
    project.wait_for(timeout=180)
    if server is not source:
        server.wait_for(source)
    project.assert_equals(source)
    assert whole.state().project(project.id).follow.start_lsn < parse_lsn(failed_at[0])


def test_a_first_copy_begins_again_after_a_restart_of_the_source(whole, source, follow):
    project = follow(source, waits=False, max_rate_mb=8)
    wait_until(lambda: project.status()["copied_bytes"], "the copy to begin")
    ((before,),) = source.sql("insert into orders default values", "select pg_current_wal_lsn()")
    source.stop("immediate")
    source.start()
    project.wait_for(timeout=180).assert_equals(source)
    assert whole.state().project(project.id).follow.start_lsn > parse_lsn(before)


def test_restarts_and_a_failover_under_load(whole, source, follow):
    project = follow(source)
    pgbench = [source.bin / "pgbench", "-h", source.sockets, "-p", str(source.port), "-U", "postgres", "-R100", "-T600", "shop"]
    with subprocess.Popen(pgbench, cwd="/", **AS_USER) as load:
        try:
            first = host_of(project)
            first.freeze()
            wait_until(lambda: host_of(project) is not first, "the follower to move")
            project.wait_for()
            first.thaw()
            for machine in (
                host_of(project),
                whole.pageservers[1],
                Machine(whole.control.process, f"{whole.control.url}/status"),
                *(Machine(member.process, f"{member.url}/v1/status") for member in whole.safekeepers[:2]),
            ):
                restart(machine)
                project.wait_for()
        finally:
            load.kill()
    senders = "select count(*) from pg_stat_replication where sent_lsn is not null"
    wait_until(lambda: source.sql(senders) == [(1,)] and project.status()["lag_bytes"] == 0, "one follower")
    project.wait_for().assert_equals(source)


def test_the_source_shuts_down_while_the_safekeepers_hang(whole, source, follow):
    project = follow(source)
    members = [Machine(member.process, "") for member in whole.safekeepers]
    for member in members:
        member.freeze()
    try:
        source.sql("insert into orders (note) values ('meanwhile')")
        source.stop()
        assert project.refused("POST", f"{project.path}/cutover", {})[0] == 423
    finally:
        for member in members:
            member.thaw()
    source.start()
    assert project.wait_for().notes() == ["first", "meanwhile"]
