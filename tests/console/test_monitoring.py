"""Charts, and running queries with their locks."""

import math
import os
import time
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
from playwright.sync_api import expect

from neon_services.compute_agent.sample_history import SampleHistory
from neon_services.protocols.usage import Sample
from tests.harness.waiting import wait_until
from tests.support.site_support import Project

pytestmark = [pytest.mark.long]


def test_a_week_is_drawn_with_its_limits_while_the_endpoint_is_suspended(tab, site):
    project, now = Project(site, "charted"), time.time()
    project.api("POST", f"{project.endpoint}/suspend")
    endpoint_id = project.endpoint.rpartition("/")[2]
    directory = next(site.local.data.rglob("_usage")).with_name("_metrics")

    def sample(slot):
        load, units = 0.4 + 0.3 * math.sin(slot / 20), 1 if slot > 1000 else 2
        return Sample(now - slot * 300, load, int(load * 2**31), int(load * 400), 1 - load / 9, 0, units, units << 32, 450)

    SampleHistory(directory).add((endpoint_id, sample(slot)) for slot in range(1900, 2, -1) if not 500 < slot < 700)
    for path in (directory, directory / endpoint_id):
        os.chown(path, directory.parent.stat().st_uid, -1)  # as root, neon-local runs its services as another user
    tab.open(f"{project.path}/monitoring?hours=168")
    tab.photograph("week")
    cpu = tab.page.get_by_role("region", name="CPU cores")
    assert cpu.locator("path.line").count() in (2, 3)  # the third if the project's own short run was sampled
    expect(tab.page.get_by_role("img", name="Connections: at most 279")).to_be_visible()
    box = cpu.get_by_role("img").bounding_box()
    for part, limit in ((0.2, "limit 1"), (0.9, "limit 2")):
        tab.page.mouse.move(box["x"] + box["width"] * part, box["y"] + 20)
        expect(cpu.locator(".reading")).to_contain_text(limit)
    assert "V0" in cpu.locator("path.limit").get_attribute("d")
    assert project.api("GET", project.endpoint)["endpoint"]["current_state"] == "idle"


@pytest.mark.parametrize(("working_set_mb", "warnings"), [(500, 1), (50, 0)])
def test_a_larger_cache_is_advised_only_if_the_working_set_does_not_fit(tab, project, working_set_mb, warnings):
    def with_misses(route):
        now = time.strftime("%FT%TZ", time.gmtime())
        sample = {"local_cache_hit_ratio": 0.5, "working_set_bytes": working_set_mb << 20, "cache_limit_bytes": 64 << 20}
        route.fulfill(json=route.fetch().json() | {"samples": [sample | {"time": now}]})

    tab.page.route("**/endpoints/*/metrics*", with_misses)
    tab.open(f"{project.path}/monitoring")
    expect(tab.page.get_by_role("img", name="Local cache hit rate: at most 50")).to_be_visible()
    expect(tab.main.get_by_text("A larger cache would help")).to_have_count(warnings)


@pytest.mark.parametrize(("held_back", "warnings"), [(3, 1), (2, 0)])
def test_a_larger_size_is_advised_if_the_limit_holds_the_endpoint_back(tab, project, held_back, warnings):
    def at_the_limit(route):
        sample = {"time": time.strftime("%FT%TZ", time.gmtime()), "cpu_cores": 1}
        route.fulfill(json=route.fetch().json() | {"samples": [sample | {"held_back": n < held_back} for n in range(5)]})

    tab.page.route("**/endpoints/*/metrics*", at_the_limit)
    tab.open(f"{project.path}/monitoring")
    expect(tab.page.get_by_role("img", name="CPU cores: at most 1")).to_be_visible()
    expect(tab.main.get_by_text("waits for its CPU limit")).to_have_count(warnings)


def test_a_blocked_query_is_shown_below_its_blocker_and_both_are_stopped(tab, project):
    project.sql("CREATE TABLE contested AS SELECT 1 AS i")
    tab.open(f"{project.path}/activity")
    with ThreadPoolExecutor() as threads, project.connect() as migration, project.connect() as holder:
        holder.execute("BEGIN; UPDATE contested SET i = 2")
        altering = threads.submit(migration.execute, "ALTER TABLE contested ADD j int")
        waiter, blocker = tab.row("ALTER TABLE"), tab.row("UPDATE contested")
        expect(waiter).to_contain_text(f"Blocked by {holder.info.backend_pid}")
        expect(waiter).to_contain_text("Wants AccessExclusiveLock on contested")
        expect(tab.main.get_by_role("row").nth(1)).to_contain_text("Idle in transactionBlocks 1 session")
        tab.photograph("blocked")
        tab.click("Locks", blocker)
        expect(tab.dialog.get_by_role("row").filter(has_text="contested")).to_contain_text("RowExclusiveLockHeld")
        tab.click("Close", tab.dialog)
        tab.click("Cancel", waiter)
        tab.submit("Cancel query")
        assert isinstance(altering.exception(60), psycopg.errors.QueryCanceled)
        tab.click("End session", blocker)
        tab.submit("End session")
        expect(tab.main).to_contain_text("No running query seen")
        with pytest.raises(psycopg.OperationalError):
            holder.execute("COMMIT")
    assert project.sql("TABLE contested") == [(1,)]


def test_cancel_spares_the_next_query_of_the_session(tab, project):
    with ThreadPoolExecutor() as threads, project.connect() as session, project.connect() as holder:
        holder.execute("SELECT pg_advisory_lock(1), pg_advisory_lock(2)")
        first = threads.submit(session.execute, "SELECT pg_advisory_lock(1) AS first")
        tab.open(f"{project.path}/activity")
        tab.click("Cancel", tab.row("AS first"))
        holder.execute("SELECT pg_advisory_unlock(1)")
        first.result(60)
        second = threads.submit(session.execute, "SELECT pg_advisory_lock(2)")
        wait_until(lambda: project.sql("SELECT 1 FROM pg_locks WHERE NOT granted"), "the second query to wait")
        tab.submit("Cancel query")
        expect(tab.page.locator(".toast.bad")).to_contain_text("Nothing was interrupted")
        holder.execute("SELECT pg_advisory_unlock(2)")
        second.result(60)


def test_an_open_page_lets_the_endpoint_suspend(tab, site):
    project = Project(site, "watched")
    project.api("PATCH", project.endpoint, {"endpoint": {"suspend_timeout_seconds": 60}})
    with project.connect() as session:
        session.execute("BEGIN; SELECT 'watched work'")
        tab.open(f"{project.path}/activity")
        expect(tab.row("watched work")).to_be_visible()
    expect(tab.main).to_contain_text("The endpoint is suspended")
    assert project.api("GET", project.endpoint)["endpoint"]["current_state"] == "idle"
