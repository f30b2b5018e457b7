"""The page Query history."""

import math
import re
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from urllib.parse import parse_qs, urlsplit

import pytest
from playwright.sync_api import expect

from tests.harness.waiting import wait_until
from tests.support.console_support import new_tab
from tests.support.site_support import Project

pytestmark = [pytest.mark.long]


def test_a_pile_up_is_explained_while_the_endpoint_is_suspended(tab, site):
    project = Project(site, "piled")
    project.sql("CREATE TABLE contested AS SELECT 1 AS i")
    with ThreadPoolExecutor() as threads, project.connect() as holder:
        holder.execute("SET application_name = backup; BEGIN; SELECT 'secret' FROM contested")
        altering = threads.submit(project.sql, "ALTER TABLE contested ADD j int")
        wait_until(lambda: project.api("GET", f"/branches/{project.main}/history/activity")["pile_ups"], "the record")
        holder.execute("COMMIT")
    altering.result()
    project.api("POST", f"{project.endpoint}/suspend")
    tab.open(f"{project.path}/queries")
    tab.photograph("history")
    expect(tab.page.locator(".legend")).to_contain_text("Lock:relation")
    blocker, waiter = tab.page.get_by_role("region", name="Who blocked whom").locator("tbody tr").all()
    expect(blocker).to_contain_text(re.compile("FROM contested.*backupidle in transaction"))
    expect(waiter).to_contain_text(re.compile("ALTER TABLE contested.*waiting for"))
    tab.click("Select this period")
    expect(tab.page.get_by_label("From")).not_to_be_empty()
    statements = tab.page.get_by_role("region", name="Statements")
    statements.get_by_role("button", name="ALTER TABLE contested").click()
    expect(tab.dialog).to_contain_text(re.compile("neon-dev advise [0-9a-f]{12}"))
    expect(tab.main).not_to_contain_text("secret")
    assert project.api("GET", project.endpoint)["endpoint"]["current_state"] == "idle"


def _time(seconds):
    return datetime.fromtimestamp(seconds, UTC).isoformat()


class _Hour:
    """Answers for the API with an hour that has work, a suspension, a gap and idleness, in that order."""

    def __init__(self, tab):
        self.start, self.asked = int(time.time()) // 10 * 10 - 3600, {}
        tab.page.route(re.compile(r"/history/(activity|queries)\?"), self._answer)

    def _period(self, since, until):
        return {"since": _time(self.start + since), "until": _time(self.start + until)}

    def _answer(self, route):
        url = urlsplit(route.request.url)
        query = self.asked[url.path.rpartition("/")[2]] = {name: value for name, (value,) in parse_qs(url.query).items()}
        statement = {"id": "7be1c04a9d52", "database": "shop", "role": "web", "text": "SELECT '<b>' FROM items WHERE sku = $1"}
        figures = {"calls": 1200, "total_ms": 6000, "mean_ms": 5, "rows": 12, "pages": 4800}
        session = {"count": 1, "pid": 7, "application": "web", "state": "active", "statement": statement}

        def waits(at):
            usual = {"CPU": 2 + math.sin(at / 90)} | {f"IO:Kind{n}": 0.4 / n for n in range(1, 9)}
            return usual | {"Lock:relation": 10} if 900 <= at < 1020 else usual

        answer = {"since": query["since"], "until": query["until"], "endpoint_id": "ep", "notes": [], "step_seconds": 10}
        answer["points"] = [{"time": _time(self.start + at), "waits": waits(at)} for at in range(0, 1800, 10)]
        answer["suspended"], answer["gaps"] = [self._period(1800, 2400)], [self._period(2400, 3000)]
        answer["busiest"] = [{"backends": 1.5, "seconds": 5400, "wait": "CPU", "statement": statement}]
        answer["pile_ups"] = [self._period(900, 1020) | {"sessions": [session | {"depth": depth} for depth in range(3)]}]
        answer["queries"] = [figures | {"statement": statement, "previous": one} for one in (figures | {"mean_ms": 2}, None)]
        route.fulfill(json=answer)


def _point(tab, part):
    box = tab.page.get_by_role("img", name="Busy backends").bounding_box()
    tab.page.mouse.move(box["x"] + box["width"] * part, box["y"] + 20)


@pytest.mark.parametrize("look", ["light", "dark"])
def test_a_gap_differs_from_suspension_and_idleness(browser, site, project, look):
    with new_tab(browser, site, color_scheme=look) as tab:
        tab.log_in(site.key)
        _Hour(tab)
        tab.open(f"{project.path}/queries?from={_time(time.time() - 2800)[:19]}Z&to={_time(time.time() - 2400)[:19]}Z")
        for part, reading in ((0.58, "Suspended"), (0.75, "Gap: nothing is known"), (0.92, "Idle"), (0.26, "Lock:relation 10")):
            _point(tab, part)
            expect(tab.page.locator(".reading")).to_contain_text(reading)
        tab.photograph(f"{look}-history")
        assert [tab.page.locator(f".plot .{kind}").count() for kind in ("suspended", "gap", "layer")] == [1, 1, 8]
        expect(tab.page.get_by_role("region", name="What was busy")).to_contain_text("Nothing is known of 10 min")
        tab.page.set_viewport_size({"width": 375, "height": 740})
        tab.photograph("phone-history")
        assert tab.page.evaluate("document.documentElement.scrollWidth - innerWidth") <= 0


def test_a_period_is_dragged_or_typed_and_stays_in_the_address(tab, project):
    hour = _Hour(tab)

    def asked():
        expect(tab.page.locator(".loading")).to_have_count(0)
        return [datetime.fromisoformat(hour.asked["queries"][end]).timestamp() - hour.start for end in ("since", "until")]

    tab.open(f"{project.path}/queries")
    whole = asked()
    _point(tab, 0.5)
    tab.page.mouse.down()
    _point(tab, 0.25)
    tab.page.mouse.up()
    dragged = asked()
    assert dragged == pytest.approx([whole[0] + 900, whole[0] + 1800], abs=10)
    tab.page.get_by_label("Sort by").select_option("Got slower")
    tab.page.reload()
    expect(tab.row("before: 2 ms")).to_contain_text("7be1c04a9d52")
    assert (asked(), hour.asked["queries"]["sort"]) == (dragged, "slower")
    expect(tab.page.locator(".selection")).to_be_visible()
    earlier = datetime.fromtimestamp(hour.start - 7199 + 19800, UTC)  # the browser is at +05:30
    tab.page.get_by_label("From").fill(f"{earlier:%Y-%m-%dT%H:%M:%S}")
    assert asked() == [-7199, dragged[1]]
    expect(tab.page.get_by_label("Range")).to_have_value("6")
    tab.click("Whole range")
    expect(tab.page.locator(".selection")).to_be_hidden()
    assert "from=" not in tab.page.url
