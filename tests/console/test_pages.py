"""Every page in both themes and on a phone. With NEON_SCREENSHOTS=DIRECTORY the tests leave pictures there."""

import pytest
from playwright.sync_api import expect

from neon_services.control_plane.console.files import STATIC
from tests.support.console_support import new_tab
from tests.support.site_support import Project

pytestmark = [pytest.mark.long, pytest.mark.quick]

GLOBAL = ("projects", "people", "keys", "audit", "cluster")
PAGES = sorted({path.stem for path in STATIC.glob("pages/*.js")} - {"login"})
LOOKS = {
    "light": {"color_scheme": "light"},
    "dark": {"color_scheme": "dark"},
    "phone": {"viewport": {"width": 375, "height": 740}, "has_touch": True},
}
MARKUP = "<b>'\"&amp;/#?%é"


def visit_all(tab, project):
    for name in PAGES:
        tab.open(f"/{name}" if name in GLOBAL else f"{project.path}/{name}")
        assert tab.page.get_by_role("alert").all_inner_texts() == [], name
        assert tab.main.get_by_role("heading", level=1).count() == 1, name
        yield name


@pytest.fixture(scope="module")
def shop(project):
    project.sql(
        "CREATE TABLE customers (id int PRIMARY KEY, email text, joined date, note text);"
        "INSERT INTO customers SELECT g, 'user' || g || '@example.org', current_date - g FROM generate_series(1, 900) g;"
        "CREATE TABLE orders AS SELECT g AS id, g % 900 + 1 AS customer, g % 97 + 0.5 AS total FROM generate_series(1, 9000) g;"
        "ANALYZE customers, orders"
    )
    staging = project.add_branch("staging")
    project.sql("SELECT email, sum(total) FROM orders JOIN customers c ON c.id = customer GROUP BY 1", staging)
    project.add_branch("preview/checkout", parent_id=staging)
    project.api("POST", f"/branches/{project.main}/snapshot?name=before-migration")
    project.add_branch("dev")
    return project


@pytest.mark.parametrize("look", LOOKS)
def test_every_page_fits_and_labels_its_controls(browser, site, shop, look):
    shop.api("POST", f"{shop.endpoint}/start")
    with new_tab(browser, site, **LOOKS[look]) as tab:
        tab.log_in(site.key)
        for name in visit_all(tab, shop):
            if name == "sql":
                tab.run("SELECT email, sum(total)\nFROM orders JOIN customers c ON c.id = customer\nGROUP BY 1 LIMIT 8;")
            tab.photograph(f"{look}-{name}")
            assert tab.page.evaluate("document.documentElement.scrollWidth - innerWidth") <= 0, name
            unnamed = "all => all.filter(e => !e.labels.length && !e.ariaLabel && !(e.tagName == 'BUTTON' && e.textContent))"
            assert tab.page.locator("button, input, select, textarea").evaluate_all(unnamed) == [], name


def test_the_editing_tools_fit_a_phone(browser, site, shop):
    with new_tab(browser, site, **LOOKS["phone"]) as tab:

        def check(name):
            tab.photograph(f"phone-{name}")
            too_wide = "all => all.filter(e => e.scrollWidth > e.clientWidth).map(e => e.tagName + ' ' + e.className)"
            assert tab.page.locator("html, dialog, .card, .stats > div").evaluate_all(too_wide) == [], name

        shop.api("POST", f"{shop.endpoint}/start")
        tab.log_in(site.key)
        tab.open(f"{shop.path}/branches?view=list")
        check("list")
        tab.open(f"{shop.path}/sql")
        tab.run("SELECT email, sum(total) FROM orders JOIN customers c ON c.id = customer GROUP BY 1", "Analyze")
        check("plan")
        tab.open(f"{shop.path}/tables")
        check("rows")
        tab.click("Insert row")
        check("insert")
        tab.open(f"{shop.path}/restore")
        tab.click("Restore…")
        check("restore-dialog")


def test_looking_wakes_no_endpoint(tab, shop):
    shop.api("POST", f"{shop.endpoint}/suspend")
    for name in visit_all(tab, shop):
        assert shop.api("GET", shop.endpoint)["endpoint"]["current_state"] == "idle", name
    tab.open(f"{shop.path}/tables")
    tab.photograph("suspended")
    tab.click("Start endpoint")
    expect(tab.cells.nth(1)).to_have_text("user1@example.org")
    assert [line for line in shop.api("GET", f"{shop.endpoint}/logs")["lines"] if "no transaction in progress" in line] == []


def test_names_cells_and_log_lines_stay_text(tab, site):
    project = Project(site, MARKUP, branch={"name": MARKUP, "role_name": MARKUP, "database_name": MARKUP})
    site.api("POST", "/api_keys", {"key_name": MARKUP})
    project.api("PUT", "/grants", {"group": MARKUP, "role": "viewer"})
    quoted = '"' + MARKUP.replace('"', '""') + '"'
    tab.open(f"{project.path}/sql")
    tab.run(f"CREATE TABLE {quoted} AS SELECT $${MARKUP}$$ AS {quoted}")
    tab.run(f"SELECT $${MARKUP}$$::int")
    expect(tab.page.get_by_role("alert")).to_contain_text(MARKUP)
    for name in visit_all(tab, project):
        assert tab.page.locator("b").count() == 0, name
        assert name in ("cluster", "people", "monitoring", "settings") or MARKUP in tab.main.text_content(), name
    tab.open(f"{project.path}/tables")
    tab.click(MARKUP)
    expect(tab.page.get_by_role("columnheader").last).to_have_text(f"{MARKUP} ↑text")
    expect(tab.cells).to_have_text([MARKUP])


def test_a_page_that_cannot_load_says_why(tab, shop):
    tab.open(f"{shop.path}/sql?branch=br-gone")
    expect(tab.main).to_contain_text("The branch br-gone does not exist")
    tab.page.route("**/api/v2/cluster*", lambda route: route.abort(), times=1)
    tab.open("/cluster")
    expect(tab.page.get_by_role("alert")).to_contain_text("The server did not answer")
    tab.photograph("failure")
    tab.click("Try again")
    expect(tab.main).to_contain_text("5 of 5")


@pytest.mark.parametrize(
    ("guess", "first", "found"), [(0, 10_000, 77_777), (99_999, 0, 77_777), (77_001, 77_000, 77_777), (5, 80_000, None)]
)
def test_the_search_finds_the_last_millisecond(tab, guess, first, found):
    search = """async ([guess, first]) => (await import('/lib/bisect.js'))
        .lastTimeThat(async time => first <= time && time <= 77777, {earliest: 0, latest: 100000, guess})"""
    assert tab.page.evaluate(search, [guess, first]) == found


def test_a_branch_is_created_by_keyboard_alone(tab, shop):
    tab.open(shop.path)
    for key in ("Tab", "Tab", "Enter", *"typed", "Enter"):
        tab.page.keyboard.press(key)
    expect(tab.main.get_by_role("heading", level=1)).to_have_text("typed")
    expect(tab.main).to_be_focused()
