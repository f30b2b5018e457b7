"""Quotas, the history of consumption, and the recovery of deleted branches."""

from datetime import UTC, datetime, timedelta

import psycopg
import pytest

from neon_services.control_plane.state.model import DEFAULT_RETENTION_S
from tests.harness.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]

MB = 1 << 20
ADD_MB = "INSERT INTO big SELECT n, repeat('x', 1000) FROM generate_series(1, 1000) n"


def set_quota(project, **quota):
    return project.api("PATCH", project.path, {"project": {"settings": {"quota": quota}}})["project"]


def can_grow(session):
    try:
        session.execute(ADD_MB)
    except psycopg.errors.DiskFull as error:
        assert "size quota" in str(error)
        return False
    return True


@pytest.mark.parametrize(
    "shrinking", [["TRUNCATE big"], ["DELETE FROM big", "VACUUM FULL big"], ["DROP TABLE big"]], ids=lambda steps: steps[-1]
)
def test_a_branch_over_its_size_can_be_read_and_shrunk(new_project, shrinking):
    project = new_project()
    create = "CREATE TABLE IF NOT EXISTS big (id int, note text); CREATE INDEX IF NOT EXISTS by_id ON big (id)"
    project.sql(
        create,
        "CREATE TABLE customers (id int PRIMARY KEY); INSERT INTO customers VALUES (1)",
        "CREATE TABLE orders (customer int REFERENCES customers ON DELETE SET NULL)",
        "INSERT INTO orders SELECT 1 FROM generate_series(1, 9999)",
    )
    sibling = project.make_branch("sibling")
    with project.connect() as session:
        assert set_quota(project, logical_size_bytes=45 * MB)["branch_logical_size_limit"] == 45
        wait_until(lambda: not can_grow(session), "the quota")
        [(rows, size)] = session.execute("SELECT count(*), (SELECT sum(pg_database_size(oid)) FROM pg_database) FROM big")
        assert rows > 5000 and size > 40 * MB
    project.work("suspend")
    project.add_role("late")
    with project.connect() as session, project.connect(branch=sibling) as other:
        wait_until(lambda: not can_grow(session), "the quota after a wake")
        assert can_grow(other)
        assert len(session.execute("SELECT * FROM big ORDER BY note, id").fetchall()) >= rows
        session.execute("CREATE TEMPORARY TABLE copy AS TABLE big")
        session.execute(
            "DO $$ BEGIN FOR n IN 1..50 LOOP EXECUTE format('CREATE TEMP TABLE t%s AS TABLE pg_class', n); END LOOP; END $$"
        )
        session.execute("DELETE FROM customers")
        for growing in (
            "SELECT lo_from_bytea(0, string_agg(sha256(n::text::bytea), '')) FROM generate_series(1, 9999) n",
            "CREATE DATABASE more",
        ):
            with pytest.raises(psycopg.errors.DiskFull):
                session.execute(growing)
        for statement in shrinking:
            session.execute(statement)

        def grows_again():
            try:
                session.execute(create)
            except psycopg.errors.DiskFull:
                return False
            return can_grow(session)

        wait_until(grows_again, "room")


@pytest.mark.parametrize("field", ["compute_time_seconds", "written_data_bytes"])
def test_a_used_up_quota_suspends_the_project_until_it_is_raised(new_project, field):
    project, neighbour = new_project(), new_project()
    owner = project.api("POST", "/api_keys", {"key_name": "owner", "project_id": project.id})["key"]
    project.sql("CREATE TABLE big (id int, note text)", ADD_MB)
    with project.connect() as session:
        set_quota(project, **{field: 3}, branches_limit=5)
        with pytest.raises(psycopg.OperationalError):
            session.execute("SELECT pg_sleep(120)")
    past = project.uri(options=f"neon_timestamp:{datetime.now(UTC):%Y-%m-%dT%H:%M:%S}Z")
    for uri in (project.uri(), past.replace(project.endpoint()["id"], project.main)):
        with pytest.raises(psycopg.OperationalError, match=f"used up its quota of {field}"):
            psycopg.connect(uri)
    assert "quota" in project.refused("POST", f"{project.path}/endpoints/{project.endpoint()['id']}/start")[1]
    shown = project.api("GET", project.path)["project"]
    assert shown["quota_exceeded"] == field and shown["quota_usage"][field] >= 3
    project.api("POST", f"{project.of()}/roles/neondb_owner/reset_password")
    wait_until(lambda: project.endpoint()["current_state"] == "idle", "the end of the compute that has changed the password")
    assert neighbour.sql("SELECT 1") == [(1,)]
    assert project.refused("PATCH", project.path, {"project": {"settings": {"quota": {field: 0}}}}, owner)[0] == 403

    times = "&".join(
        f"{name}={datetime.now(UTC) + timedelta(hours=n):%Y-%m-%dT%H:%M:%S}Z" for name, n in (("from", -2), ("to", 1))
    )
    for granularity in ("hourly", "daily", "monthly"):
        [found] = project.api(
            "GET", f"/consumption_history/projects?{times}&granularity={granularity}&project_ids={project.id}"
        )["projects"]
        assert sum(frame[field] for period in found["periods"] for frame in period["consumption"]) >= 3
    assert set_quota(project, **{field: 0})["settings"]["quota"] == {"branches_limit": 5}
    assert project.sql("SELECT count(*) FROM big") == [(1000,)]


def test_the_number_of_branches_and_mistakes(new_project):
    project = new_project(settings={"quota": {"branches_limit": 2}})
    branch = project.make_branch("one")
    assert "quota of 2" in project.refused("POST", f"{project.path}/branches")[1]
    project.api("DELETE", project.of(branch))
    project.make_branch("two")
    assert "quota of 2" in project.refused("POST", f"{project.of(branch)}/recover")[1]
    for quota in ({"size": 1}, {"logical_size_bytes": -1}, {"logical_size_bytes": "1GB"}, 5):
        status, message = project.refused("PATCH", project.path, {"project": {"settings": {"quota": quota}}})
        assert status == 422 and "settings.quota" in message


def test_a_deleted_branch_can_be_recovered_for_a_day(new_project, whole):
    project = new_project()
    branch = project.make_branch("work", expires_at="2040-01-01T00:00:00Z")
    uri, (tenant, timeline) = project.uri(branch), whole.branch_of(project.id, branch)
    project.query("CREATE TABLE t AS SELECT 42", uri=uri)
    project.api("DELETE", project.of(branch))

    def is_refused():
        try:
            psycopg.connect(uri).close()
        except psycopg.OperationalError:
            return True
        return False

    wait_until(is_refused, "the end of the endpoint")
    project.make_branch("work")
    assert "another branch has the name" in project.refused("POST", f"{project.of(branch)}/recover")[1]
    recovered = project.api("POST", f"{project.of(branch)}/recover", {"name": "found"})["branch"]
    assert recovered["parent_id"] == project.main and "expires_at" not in recovered
    assert project.query("TABLE t", uri=uri) == [(42,)]

    def deleted():
        listed = project.api("GET", f"{project.path}/branches?include_deleted=true")["branches"]
        return {one["id"]: one["recovery"]["deletion_method"] for one in listed if "recovery" in one}

    whole.decide(lambda state: setattr(state.projects[project.id].branches[branch], "expires_at", 1))
    assert wait_until(deleted, "the expiry") == {branch: "ttl"}

    def pass_the_retention(state):
        state.projects[project.id].deleted_branches[branch].deleted_at -= DEFAULT_RETENTION_S

    whole.decide(pass_the_retention)
    wait_until(lambda: timeline not in str(whole.ask_pageserver("GET", f"/v1/tenant/{tenant}/timeline")), "the deletion")
    assert deleted() == {} and project.refused("POST", f"{project.of(branch)}/recover")[0] == 404
