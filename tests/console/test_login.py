"""Sessions and scopes as a browser meets them."""

import re

import pytest
from playwright.sync_api import expect

from tests.support.console_support import new_tab

pytestmark = [pytest.mark.long, pytest.mark.quick]


def test_the_proxy_serves_it_at_console_zone_with_a_strict_cookie(browser, site):
    port = re.search(r"https://127.0.0.1:(\d+)", site.local.text)[1]
    with new_tab(browser, site, ignore_https_errors=True) as tab:
        tab.log_in(site.key, f"https://console.db.localhost:{port}/#login={site.key}")  # the link alone does not, here
        (cookie,) = tab.page.context.cookies()
        assert [cookie[name] for name in ("name", "httpOnly", "secure", "sameSite")] == [
            "__Host-neon_session",
            True,
            True,
            "Strict",
        ]
        assert site.key not in tab.page.evaluate("JSON.stringify([localStorage, sessionStorage, location.href])")
        tab.click("Log out", tab.page)
        expect(tab.page.get_by_label("API key")).to_be_visible()
        assert tab.page.context.cookies() == []


def test_a_wrong_key_is_told_so(anonymous, site):
    anonymous.page.goto(site.url)
    anonymous.page.get_by_label("API key").fill("napi_wrong")
    anonymous.click("Log in")
    expect(anonymous.page.get_by_role("alert")).to_contain_text("unknown or was revoked")
    anonymous.photograph("login")


def test_revoking_a_key_stops_its_open_editor(browser, site, tab, project):
    tab.open("/keys")
    tab.click("New API key")
    tab.submit("Create key", {"Name": "contractor", "Scope": project.id})
    with new_tab(browser, site) as other:
        other.log_in(tab.dialog.locator("pre").inner_text())
        expect(other.main.get_by_role("link")).to_have_text(["storefront"])
        other.open("/cluster")
        expect(other.main).to_contain_text("Not allowed")
        other.open(f"{project.path}/sql")
        other.page.route("**/endpoints?*", lambda route: route.abort())  # or its polling would notice first
        other.run("SELECT 1")
        tab.click("Close", tab.dialog)
        tab.click("Revoke", tab.row("contractor"))
        tab.submit("Revoke key")
        other.run("CREATE TABLE late ()")
        expect(other.main).to_contain_text("its API key was revoked")
    assert project.sql("SELECT to_regclass('late')") == [(None,)]
    tab.open("/audit")
    expect(tab.row("contractor")).to_contain_text(
        ["Revoke API key", "Reveal password neondb_owner on main", "Log in", "Create API key"]
    )


def test_a_read_only_key_gets_no_changes_and_no_data(anonymous, site, project):
    anonymous.log_in(site.api("POST", "/api_keys", {"key_name": "viewer", "read_only": True})["key"])
    for page, text in (("branch", "Primary"), ("roles", "neondb_owner"), ("sql", "This key is read-only")):
        anonymous.open(f"{project.path}/{page}")
        expect(anonymous.main).to_contain_text(text)
        assert anonymous.main.get_by_role("button").count() == 0
