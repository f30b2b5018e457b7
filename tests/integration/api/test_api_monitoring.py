"""Sizes, counters, logs and metrics follow what clients do, and looking at them changes nothing."""

import asyncio
import time
from datetime import datetime

import psycopg
import pytest

from neon_services.control_plane.reconcile.usage_ledger import UsageLedger
from neon_services.ground.lsn import parse_lsn
from neon_services.ground.remote_storage import LocalFsStorage
from neon_services.local import services
from tests.harness.waiting import wait_until
from tests.support.failover_support import Machine

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.own_cluster(agent_options=())]

COUNTERS = ("active_time_seconds", "compute_time_seconds", "cpu_used_sec", "data_transfer_bytes", "written_data_bytes")
TABLE = "create table {} as select g, repeat('x', 500) as pad from generate_series(1, 20000) g"
#: Until the backend has used so many hundredths of a CPU second, however busy the machine is.
BURN = "do $$ begin while split_part(pg_read_file('/proc/self/stat'), ' ', 14)::int < {} loop end loop; end $$"


def endpoint_path(project):
    return f"{project.path}/endpoints/{project.endpoint()['id']}"


def totals(project):
    return project.api("GET", project.path)["project"]


def wait_for(project, branch, name, least):
    wait_until(lambda: project.branches()[branch].get(name, -1) >= least, f"{name} of {branch} to reach {least}", 60)
    return project.branches()[branch]


def whole_log(project, limit=1000):
    lines, cursor = [], ""
    while cursor is not None:
        page = project.api("GET", f"{endpoint_path(project)}/logs?limit={limit}&cursor={cursor}")
        assert len(page["lines"]) <= limit
        lines, cursor = page["lines"] + lines, page["pagination"].get("cursor")
    return lines


def wait_for_line(project, text):
    wait_until(lambda: any(text in line for line in whole_log(project)), f"{text!r} in the log", 30)


@pytest.mark.long
def test_sizes_and_written_bytes_belong_to_their_branch(whole, new_project):
    project = new_project()
    ((size,),) = project.sql(TABLE.format("t"), "select sum(pg_database_size(oid))::bigint from pg_database", role="root")
    main = wait_for(project, "main", "logical_size", 0.95 * size)
    assert main["logical_size"] <= size * 1.01
    dev_id = project.make_branch("dev")
    dev = wait_for(project, "dev", "logical_size", main["logical_size"])
    assert [dev[name] for name in (*COUNTERS, "stored_size")] == [0] * 6 and project.endpoint(dev_id)["current_state"] == "idle"

    position = "select pg_current_wal_flush_lsn()::text"
    start, end = (parse_lsn(project.sql(work, position, branch=dev_id)[0][0]) for work in ("select", TABLE.format("u")))
    assert wait_for(project, "dev", "written_data_bytes", end - start)["written_data_bytes"] < 1.1 * (end - start)
    tenant, timeline = whole.branch_of(project.path, dev_id)
    whole.ask_pageserver("PUT", f"/v1/tenant/{tenant}/timeline/{timeline}/checkpoint?wait_until_uploaded=true")
    stored = sum(path.stat().st_size for path in (whole.base / "remote").glob(f"**/{timeline}/*__*"))
    assert wait_for(project, "dev", "stored_size", 1)["stored_size"] == stored
    wait_for(project, "dev", "logical_size", main["logical_size"] + 10_000_000)
    found = totals(project)
    assert found["logical_size"] > 2 * size and found["stored_size"] > stored
    assert found["synthetic_storage_size"] > main["logical_size"] + end - start

    pageserver = Machine(whole.pageserver, "")
    pageserver.freeze()
    try:
        assert project.branches()["dev"]["stored_size"] == stored
    finally:
        pageserver.thaw()
    project.api("DELETE", project.of(dev_id))
    assert project.api("GET", "/projects")["projects"][0]["written_data_bytes"] >= found["written_data_bytes"]


@pytest.mark.long
def test_counters_survive_restarts_and_count_once(whole, new_project):
    began, project = time.time(), new_project(default_endpoint_settings={"autoscaling_limit_max_cu": 2})
    for _ in range(2):  # the second run adopts the files of the first
        project.sql(BURN.format(100), "select repeat('x', 1000000)", role="root")
        project.work("suspend")
    ran_s = time.time() - began
    wait_until(lambda: totals(project)["data_storage_bytes_hour"], "a save to the bucket", 150)
    before = wait_for(project, "main", "data_transfer_bytes", 2_000_000)
    assert 2 <= before["cpu_used_sec"] <= 2 * ran_s and 2 <= before["active_time_seconds"] <= ran_s + 1
    assert abs(before["compute_time_seconds"] - 2 * before["active_time_seconds"]) <= 1
    assert before["data_transfer_bytes"] < 2_010_000

    def is_saved():  # the save above may have come between the two runs, and a kill loses what is not saved
        ledger = UsageLedger()
        asyncio.run(ledger.load(LocalFsStorage(whole.base / "remote")))
        return ledger.of(project.id).total.sent_bytes >= before["data_transfer_bytes"]

    wait_until(is_saved, "a save of both runs", 150)
    entries = services.http("GET", f"{whole.control.url}/status")["decisions"]
    for process in (whole.control.process, whole.control.agent, whole.control.proxy):
        process.kill()
    whole.control.start()
    assert totals(project)["data_storage_bytes_hour"]
    project.sql("select repeat('x', 1000000)")
    project.work("suspend")
    after = wait_for(project, "main", "data_transfer_bytes", 3_000_000)
    assert after["data_transfer_bytes"] < 3_010_000 and all(after[name] >= before[name] for name in COUNTERS)
    assert services.http("GET", f"{whole.control.url}/status")["decisions"] <= entries + 3


@pytest.mark.long
def test_the_log_is_paged_and_shows_a_failed_start(whole, new_project):
    project = new_project()
    path = endpoint_path(project)
    project.sql("do $$ begin for n in 1..30 loop raise warning 'line %', n; end loop; end $$")
    project.work("suspend")
    wait_for_line(project, "stopped at")
    lines = whole_log(project, limit=7)
    assert [line.split()[-1] for line in lines if "WARNING:  line" in line] == [str(n) for n in range(1, 31)]
    assert project.endpoint()["current_state"] == "idle"

    endpoint_id = project.endpoint()["id"]
    whole.decide(lambda state: state.project(project.id).endpoint(endpoint_id).pg_settings.update(work_mem="plenty"))
    with pytest.raises(psycopg.OperationalError):
        project.connect()
    wait_for_line(project, 'invalid value for parameter "work_mem"')
    assert whole_log(project)[: len(lines)] == lines

    reader = project.api("POST", "/api_keys", {"key_name": "reader", "read_only": True})["key"]
    assert project.refused("GET", f"{path}/logs", key=reader)[0] == 403
    assert [project.refused("GET", f"{path}/logs?{query}")[0] for query in ("limit=0", "cursor=first")] == [422, 422]
    unused = f"{project.path}/endpoints/{project.add_replica()}"
    assert project.api("GET", f"{unused}/logs") == {"lines": [], "pagination": {}}
    assert project.api("GET", f"{unused}/metrics")["samples"] == []


@pytest.mark.long
def test_metrics_show_the_load_and_do_not_keep_the_endpoint_awake(whole, new_project):
    project = new_project()
    path, endpoint_id = endpoint_path(project), project.endpoint()["id"]

    def samples():
        return project.api("GET", f"{path}/metrics")["samples"]

    def wait_for_sample(what, holds):
        def is_whole(sample):  # only a read past shared buffers gives a local hit ratio
            return None not in (sample | {"local_cache_hit_ratio": 0}).values()

        wait_until(lambda: any(is_whole(one) and holds(one) for one in samples()), what, 60)

    wait_until(samples, "the first sample", 30)
    pageserver = Machine(whole.pageserver, "")
    with project.connect() as session, project.connect("root") as second:
        session.execute(TABLE.format("t"))
        second.execute(BURN.format(200))
        wait_for_sample("the load", lambda one: one["connections"] == 2 and one["cache_hit_ratio"] > 0.5)
        project.query("select count(description) from pg_description", uri=f"{project.uri()}&dbname=postgres")  # misses
        wait_until(lambda: sum(one["cpu_cores"] for one in samples()) >= 0.2, "the CPU time", 30)
        assert 20 << 20 < samples()[-1]["memory_bytes"] < 1 << 30
        wait_until(lambda: any(one["local_cache_hit_ratio"] is not None for one in samples()), "reads of catalogs", 30)
        assert 0 < samples()[-1]["working_set_bytes"] < samples()[-1]["cache_limit_bytes"]
        assert samples()[-1]["connections_limit"] == int(session.execute("show max_connections").fetchone()[0])
        assert samples()[-1]["cpu_limit_cores"] == project.endpoint()["autoscaling_limit_max_cu"]
        session.execute("insert into t select * from t limit 1")
        pageserver.freeze()
        try:
            session.execute("insert into t select * from t limit 4000")
            wait_until(lambda: (samples()[-1]["lag_bytes"] or 0) > 2_000_000, "the lag", 60)
        finally:
            pageserver.thaw()

    # longer than the interval of samples, and shorter than the API allows
    whole.decide(lambda state: setattr(state.project(project.id).endpoint(endpoint_id), "suspend_timeout_s", 15))
    project.work("start")
    wait_until(lambda: samples() and whole_log(project) and project.endpoint()["current_state"] == "idle", "suspension", 120)
    suspended_at = time.time()
    replica = f"{project.path}/endpoints/{project.add_replica()}"
    project.api("POST", f"{replica}/start")
    wait_until(lambda: 0 in [one["lag_bytes"] for one in project.api("GET", f"{replica}/metrics")["samples"]], "a replica", 60)
    times = [datetime.fromisoformat(one["time"]).timestamp() for one in samples()]
    assert times == sorted(times) and times[-1] <= suspended_at
    week = project.api("GET", f"{path}/metrics?hours=168")
    assert week["interval_seconds"] == 300
    assert max(one["lag_bytes"] or 0 for one in week["samples"]) == max(one["lag_bytes"] or 0 for one in samples())
    assert [project.refused("GET", f"{path}/metrics?hours={hours}")[0] for hours in (0, 169)] == [422, 422]


def test_the_logs_of_a_branch_are_searched_in_pages(new_project):
    project = new_project()
    path = f"{project.of()}/logs"

    def found(**query):
        return project.api("POST", f"{path}/query", query)

    project.sql("do $$ begin for n in 1..2500 loop raise warning 'number %', n; end loop; end $$")
    with pytest.raises(psycopg.errors.UndefinedObject):
        project.sql("alter role nobody\npassword 'secret'")
    (error,) = wait_until(lambda: found(minimum_severity="error", body_contains="nobody")["logs"], "the error")
    assert error["message"].startswith('role "nobody" does not exist\nDETAIL:') and "alter role nobody" in error["message"]
    assert (error["service_name"], error["severity_text"], error["entity_id"]) == (
        "postgres",
        "ERROR",
        project.endpoint()["id"],
    )
    assert found(body_contains="'secret")["logs"] == found(source="function")["logs"] == []
    assert found(end_time=error["timestamp"], body_contains="nobody")["logs"] == []
    assert found(start_time=error["timestamp"], body_contains="nobody")["logs"] == [error]
    for order, expected in (("asc", range(1, 2501)), ("desc", range(2500, 0, -1))):
        pages = [found(severity_text="WARN", body_contains="number", limit=1000, sort_order=order)]
        while pages[-1]["is_truncated"]:
            cursor = pages[-1]["next_cursor"]
            pages.append(found(severity_text="WARN", body_contains="number", limit=1000, sort_order=order, cursor=cursor))
        assert [int(record["message"].split()[1]) for page in pages for record in page["logs"]] == list(expected)
    assert project.api("GET", f"{path}/fields/service_name/values")["values"] == ["compute_ctl", "postgres"]
    for wrong in ({"since": "soon"}, {"logql": "{}"}, {"start_time": "2999-01-01T00:00:00Z"}, {"cursor": "x"}, {"limit": 0}):
        assert project.refused("POST", f"{path}/query", wrong)[0] == 422
    assert project.refused("GET", f"{path}/fields/message/values")[0] == 422
    reader = project.api("POST", "/api_keys", {"key_name": "reader", "read_only": True})["key"]
    assert project.refused("GET", f"{path}/fields/source/values", key=reader)[0] == 403


def test_no_failed_statement_leaves_its_password_in_the_log(new_project):
    project = new_project()
    body = "begin execute format('alter role nobody password %L', word); end"
    project.sql(f"create function change(word text) returns void language plpgsql as $${body}$$")
    for statement in (
        "alter role nobody password hunter2",
        "alter role nobody password 'its' 'hunter2'",
        "alter role nobody password 'first line\nhunter2'",
        "do $$ begin execute format('alter role nobody password %s',\n'hunter2'); end $$",
        "select change('hunter2')",
        "create user nobody identified by 'hunter2'",
        "alter role nobody pasword 'hunter2'",
        "ALTER\n  USER nobody passwrd hunter2",
        "alter rol nobody passwrd 'hunter2'",
        "create group nobody'hunter2'",
        "do $$ begin execute 'alter ' || 'role nobody pasword hunter2'; end $$",
        "create user mapping for current_user server nowhere options (pasword 'hunter2')",
        "create server s foreign data wrapper absent options (secret 'hunter2')",
        "create subscription s connection 'pasword=hunter2' publication p",
        "select dblink_connect('pasword=hunter2')",
        "create subscription s connection 'postgresql://nobody:hunter2%@localhost' publication p",
    ):
        with pytest.raises(psycopg.ProgrammingError):
            project.sql(statement)
    with pytest.raises(psycopg.errors.SyntaxError, match='at or near "hunter2"'):
        project.sql("alter role the_last_one password hunter2")
    path = f"{project.path}/endpoints/{project.endpoint()['id']}/logs"
    wait_until(lambda: "the_last_one" in str(project.api("GET", path)), "the log")
    assert "hunter2" not in str(project.api("GET", path))


def test_a_job_of_pg_cron_leaves_no_password_in_the_log(new_project):
    project = new_project(settings={"preload_libraries": {"enabled_libraries": ["pg_cron"]}})
    project.sql("create extension pg_cron", "create role app")
    jobs = ("alter role app password 'hunter2'", "alter role app pasword hunter2", "select length($x$hunter2$x$) ")
    project.sql(*(f"select cron.schedule('* * * * *', $${job}$$)" for job in jobs))
    ended = "select count(distinct jobid) from cron.job_run_details where end_time is not null"
    wait_until(lambda: project.sql(ended) == [(len(jobs),)], "the jobs", 120)
    project.sql("do $$ begin raise warning 'the last one'; end $$")
    path = f"{endpoint_path(project)}/logs"
    wait_until(lambda: "the last one" in str(project.api("GET", path)), "the log")
    assert "starting: select length(" in (logged := str(project.api("GET", path))) and "hunter2" not in logged
