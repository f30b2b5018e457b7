"""A copy that fails or is interrupted says why, shows no value, and leaves nothing; and copies of unusual parents."""

import re
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from neon_services.control_plane.reconcile.removal import forget_compute_host
from tests.harness.ports import free_port
from tests.harness.waiting import wait_until
from tests.support.api_support import ApiProject, now
from tests.support.masking_support import KEEP_THE_REST, CopyFailed, await_copy, begin_copy, copy, rule, specs_on_host

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long, pytest.mark.own_cluster]

SETUP = """
create table t (n int, secret text unique);
insert into t values (1, 'MARKER1'), (2, 'MARKER2');
create function loud(text) returns text language plpgsql as $$
    begin raise log '%', $1; raise warning '%', $1; perform set_config('exit_on_error', 'on', false); raise '%', $1; end $$;
create function alters(int) returns boolean language plpgsql as $$
    begin if $1 = 99 then alter table public.t add planted int; end if; return true; end $$;
create table u (n int check (alters(n)));
insert into u values (1);
"""


@pytest.fixture(scope="module")
def project(whole):
    project = ApiProject(whole)
    project.sql(SETUP)
    return project


def assert_nothing_is_left(project):
    whole = project.whole
    assert list(project.branches()) == ["main"]
    assert len(project.api("GET", f"{project.path}/endpoints")["endpoints"]) == 1
    timelines = f"/v1/tenant/{whole.branch_of(project.path, project.main)[0]}/timeline"
    wait_until(lambda: len(whole.ask_pageserver("GET", timelines)) == 1, "the deletion of the timelines")
    wait_until(lambda: not list(whole.control.agent.directory.glob("copy-*")), "the deletion of the job's files")


@pytest.mark.parametrize(
    ("bad", "reason"),
    [
        (rule("t.secrte", "NULL"), "name no column of a table: neondb.public.t.secrte"),
        (rule("t.secret", "anon.nothing()"), r"t.secret is invalid: function anon.nothing\(\) does not exist"),
        (rule("t.secret", "true); select (secret::int) from t where (1"), "multiple commands"),
        (rule("t.secret", "secret::int"), "masking neondb.public.t failed with InvalidTextRepresentation"),
        (rule("t.secret", "loud(secret)"), "masking neondb.public.t failed"),
        (rule("t.secret", "set_config('session_authorization', 'cloud_admin', false)"), "InsufficientPrivilege"),
        (rule("t.n", "secret"), "do not fit neondb.public.t.n: InvalidTextRepresentation"),
        (rule("t.secret", "left(secret, 6)"), 'could not create unique index "t_secret_key"'),
        (rule("u.n", masking_value="99"), "do not fit neondb.public.u: InsufficientPrivilege"),
    ],
)
def test_a_bad_rule(whole, project, bad, reason):
    with ThreadPoolExecutor() as pool:
        copying = pool.submit(copy, project, [KEEP_THE_REST, bad], protected=True)
        (path,) = wait_until(lambda: list(whole.control.agent.directory.glob("copy-*.log")), "the job's log")
        with path.open() as log:  # the agent deletes it with the job
            with pytest.raises(CopyFailed, match=reason) as caught:
                copying.result()
            logged = log.read()
    assert re.search(reason, logged)
    assert "MARKER" not in str(caught.value) + logged
    assert [log.name for log in whole.base.glob("*.log") if b"MARKER" in log.read_bytes()] == []
    assert_nothing_is_left(project)


@pytest.mark.parametrize("interruption", ["deletion", "control plane", "agent"])
def test_an_interrupted_copy(whole, project, interruption):
    answer = begin_copy(project, [KEEP_THE_REST, rule("t.secret", "pg_sleep(600)")])
    branch = answer["branch"]["id"]
    assert answer["branch"]["current_state"] == "init"
    assert project.api("GET", f"{project.of(branch)}/anonymized_status")["state"] == "anonymizing"
    for path in (
        f"{project.of(branch)}/snapshot",
        f"{project.of(branch)}/set_as_default",
        f"{project.path}/endpoints/{answer['endpoints'][0]['id']}/start",
    ):
        assert "still being created" in project.refused("POST", path)[1]
    wait_until(lambda: any("copy" in spec for spec in specs_on_host(whole).values()), "the job")
    if interruption == "deletion":
        project.api("DELETE", project.of(branch))
    else:
        process = whole.control.agent if interruption == "agent" else whole.control.process
        process.signal(signal.SIGKILL)
        process.popen.wait()
        process.start()
    with pytest.raises(CopyFailed, match="was deleted" if interruption == "deletion" else "was not created"):
        await_copy(project, answer)
    assert project.api("GET", f"{project.of(branch)}/anonymized_status")["state"] == "error"
    assert_nothing_is_left(project)


def test_a_parent_that_has_never_started_and_a_lost_host(whole):
    project = ApiProject(whole)
    whole.control.operate(
        "POST", "/compute_host/lost", {"url": f"http://127.0.0.1:{free_port()}", "pg_versions": [whole.major]}
    )
    bare = await_copy(project, project.api("POST", f"{project.path}/branches", {"branch": {"init_source": "schema-only"}}))
    whole.decide(lambda state: forget_compute_host(state, "lost"))
    project.add_endpoint(bare)
    assert project.sql("create table t ()", "select count(*) from t", branch=bare) == [(0,)]
    project.purge()


def test_the_past_of_a_parent_with_locks_and_closed_databases(new_project):
    project = new_project(default_endpoint_settings={"pg_settings": {"max_prepared_transactions": "2"}})
    project.sql("create table t as select 'a' as x", "create database closed allow_connections false connection limit 0")
    project.sql("alter system set statement_timeout = '1ms'", role="root")
    project.sql("begin", "truncate t", "prepare transaction 'locks'")
    moment = now()
    project.sql("commit prepared 'locks'")
    rules = [rule("t.x", "anon.hash(x) || pg_sleep(0.1)")]
    first, second = (copy(project, rules, parent_timestamp=moment) for _ in range(2))
    (one,), (other,) = (project.sql("table t", branch=branch) for branch in (first, second))
    assert one != other  # each copy has its own key
    assert project.sql("select datallowconn, datconnlimit from pg_database where datname = 'closed'", branch=first) == [
        (False, 0)
    ]
