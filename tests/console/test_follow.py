"""From the console, neon-local follows a database and cuts it over."""

import pytest
from playwright.sync_api import expect

from neon_services.local.control_plane import for_drivers
from tests.support.follow_support import PASSWORD, Sources
from tests.support.local_support import execute

pytestmark = [pytest.mark.long]


def test_follow_and_cut_over(tab, site):
    with Sources(site.local.data.parent) as sources:
        source = sources.primary()
        source.sql('create unlogged table "<b>cache</b>" ()')
        tab.click("Follow a database")
        login = {"Hosts": "127.0.0.1", "Port": str(source.port), "Role": "mover", "Password": PASSWORD}
        login["Unlogged tables to discard"] = "shop.public.*"
        tab.submit("Follow", {"Name": "outside", **login})
        expect(tab.dialog).to_contain_text("max_slot_wal_keep_size")
        tab.click("Close", tab.dialog)
        expect(tab.main.get_by_text("Following", exact=True)).to_be_visible(timeout=120_000)
        tab.photograph("follow")
        tab.click("Cut over")
        expect(tab.dialog).to_contain_text("<b>cache</b>")
        tab.click("Cut over", tab.dialog)
        expect(tab.dialog).to_contain_text("the source is running")
        tab.photograph("cutover")
        source.stop()
        expect(tab.dialog).to_contain_text("The branch is writable")
        assert execute(for_drivers(tab.dialog.locator("pre").inner_text()), "SELECT note FROM orders") == [("first",)]


def test_compare_rows(tab, site):
    with Sources(site.local.data.parent) as sources:
        source = sources.managed("create table a ()", "create table b ()")
        tab.click("Follow a database")
        tab.dialog.get_by_label("Replication").first.select_option("logical")
        login = {"Hosts": "127.0.0.1", "Port": str(source.port), "Role": "mover", "Password": PASSWORD, "Database": "shop"}
        tab.submit("Follow", {"Name": "managed", "Tables to leave out": "public.a, public.b", **login})
        expect(tab.dialog).to_contain_text("left out: public.a, public.b")
        tab.click("Close", tab.dialog)
        expect(tab.main.get_by_text("Following", exact=True)).to_be_visible(timeout=120_000)
        expect(tab.main).to_contain_text("Not compared")
        tab.click("Compare rows")
        tab.click("Compare", tab.dialog)
        expect(tab.main.get_by_text("Equal", exact=True)).to_be_visible(timeout=120_000)
        tab.photograph("compared")
