"""The runbook for SafekeepersDiverged, for a tenant of the inventory: with a control plane, and without."""

import json
import shutil
import signal
import subprocess

import pytest

from neon_services.ground.auth import Scope
from neon_services.local import services
from neon_services.local.processes import SCRIPTS
from tests.harness.manual import documented
from tests.harness.manual.shell import Shell
from tests.harness.waiting import wait_until
from tests.support.control_plane_support import restart, running_whole

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.postgres]


@pytest.fixture
def whole():
    with running_whole("diverged") as running:
        running.voters.pop()
        running.safekeepers.pop().process.kill()
        running.control.operate("DELETE", "/safekeeper/4")
        timeline = {"timeline_id": str(running.timeline), "name": "main", "safekeepers": [1, 2, 3]}
        tenant = {"name": "listed", "tenant_id": str(running.tenant), "pg_version": running.major, "timelines": [timeline]}
        wait_until(lambda: running.attach_tenant() or True, "the pageserver to take tenants")
        running.create_timeline(running.timeline)
        running.control.operate("POST", "/project", tenant | {"pageserver": 1, "generation": 1, "fixed": True})
        yield running


def operator(whole, *, control_plane):
    shell, tokens = Shell(whole.base / "operator"), whole.tokens
    options = ["--signing-key", tokens.signing_key, "--control-plane", whole.control.url]
    if not control_plane:
        options = [word for member in whole.safekeepers for word in ("--safekeeper", member.id, member.url)]
        options += ["--pageserver", 1, whole.pageserver_api, f"{services.HOST}:{whole.ps_pg_port}"]
        options += ["--safekeeper-token-file", tokens.file(Scope.SAFEKEEPER_DATA)]
        options += ["--pageserver-token-file", tokens.file(Scope.PAGESERVER_API)]
    shell.install("neon-admin", SCRIPTS / "neon-admin", *options)
    return shell


def start_pageserver(whole):
    whole.pageserver.start()
    wait_until(whole.timeline_detail, "the pageserver to have the timeline")


def diverge(whole, *, then_write):
    """A commit is on safekeepers 1 and 3. Then 1 is set back, and elects the next compute with 2."""
    one, two, three = whole.voters
    compute, backup = whole.make_compute(), whole.base / "backup"
    compute.start()
    compute.query("create table t (what text)")
    with compute.connect() as session:
        session.execute("insert into t values ('common')")
        whole.wait_same_wal()
        whole.pageserver.stop()
        two.process.stop()
        one.process.stop()
        subprocess.run(["cp", "-a", one.process.directory, backup], check=True)
        restart(one)
        session.execute("insert into t values ('older')")
        compute.process.stop(60)
    term = three.status(whole.tenant, whole.timeline)["acceptor_state"]["term"]
    three.process.stop()
    one.process.stop()
    shutil.rmtree(one.process.directory)
    backup.rename(one.process.directory)
    restart(one)
    restart(two)
    compute.process.start()
    wait_until(lambda: one.status(whole.tenant, whole.timeline)["acceptor_state"]["epoch"] > term, "the election")
    if then_write:
        start_pageserver(whole)
        compute.wait_ready()
        compute.query("insert into t select 'newer' from generate_series(1, 20000)")
    # Without a pageserver compute_ctl gives up within 10 s, which the restart can exceed. Its walproposer goes on.
    compute.process.popen.send_signal(signal.SIGSTOP)
    try:
        restart(three)
        wait_until(lambda: "below commit_lsn" in three.process.tail(), "safekeeper 3 to refuse the leader")
    finally:
        compute.process.popen.send_signal(signal.SIGCONT)
    compute.process.stop(60)
    if not then_write:
        start_pageserver(whole)
    return compute


def set_aside(whole, shell, members):
    for member in members:
        member.process.stop()
    for member in members:
        names = {"/var/lib/neon/safekeeper-3": member.process.directory, "TENANT": whole.tenant, "TIMELINE": whole.timeline}
        shell.run(documented("mv /var/lib/neon/safekeeper-3", names))
        restart(member)


@pytest.mark.parametrize("control_plane", [True, False])
def test_the_only_copy_of_commits_goes_to_the_others(whole, control_plane):
    shell, names = operator(whole, control_plane=control_plane), {"TIMELINE": whole.timeline}
    compute = diverge(whole, then_write=False)
    assert "safekeeper 3 has commits that the others lack" in shell.run("neon-admin status", status=3)
    said = shell.run(documented("sudo neon-admin timeline TIMELINE", names), status=3)
    assert "safekeeper 3 has diverged from 1,2" in said and "only safekeeper 3 has WAL" in said
    assert "Set one side aside" in shell.run(documented("sudo neon-admin copy TIMELINE --from 3", names), status=1)
    refusal = "is configured in the inventory" if control_plane else "needs a control plane"
    assert refusal in shell.run("neon-admin drain safekeeper 3", status=2)
    assert refusal in shell.run(f"neon-admin move timeline {whole.timeline} --to 1,2,4", status=2)

    set_aside(whole, shell, whole.voters[:2])
    assert "add --from 3" in shell.run(documented("sudo neon-admin copy TIMELINE", names), status=2)
    assert "not on 2" in shell.run(f"neon-admin copy {whole.timeline} --from 2", status=2)
    assert "to safekeeper 1,2" in shell.run(documented("sudo neon-admin copy TIMELINE --from 3", names))
    compute.start()
    assert compute.query("select what from t") == [("common",), ("older",)]
    compute.query("insert into t values ('afterwards')")
    whole.wait_same_wal()
    assert not json.loads(shell.run("neon-admin status --json"))["problems"]


def test_two_histories_keep_that_of_the_clients(whole):
    shell, names = operator(whole, control_plane=False), {"TIMELINE": whole.timeline}
    compute = diverge(whole, then_write=True)
    whole.control.process.stop()  # it would copy the timeline by itself
    assert "both sides have WAL" in shell.run(documented("sudo neon-admin timeline TIMELINE", names), status=3)

    set_aside(whole, shell, whole.voters[:2])  # the wrong choice
    assert "the pageserver has WAL up to" in shell.run(f"neon-admin copy {whole.timeline} --from 3", status=1)
    for member in whole.voters[:2]:
        member.process.stop()
        directory = member.process.directory
        (directory / f"diverged-{whole.timeline}").rename(directory / str(whole.tenant) / str(whole.timeline))
        restart(member)

    set_aside(whole, shell, whole.voters[2:])
    assert "to safekeeper 3" in shell.run(documented("sudo neon-admin copy TIMELINE", names))
    compute.start()
    whole.voters[0].process.stop()
    compute.query("insert into t values ('with 2 and 3')")
    assert compute.query("select distinct what from t order by 1") == [("common",), ("newer",), ("with 2 and 3",)]
