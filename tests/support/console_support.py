"""The console of ``make local`` in Debian's Chromium. A script error or a CSP violation fails the test."""

import os
import shutil
from contextlib import contextmanager

from playwright.sync_api import expect, sync_playwright

#: As a time field takes it, which allows no trailing zero.
LOCAL_TIME = """SELECT to_char(now() AT TIME ZONE 'Asia/Kolkata', 'YYYY-MM-DD"T"HH24:MI:SS.FF2"9"')"""
PATIENCE_MS = 120_000
expect.set_options(timeout=PATIENCE_MS)
_ONLY_LOOPBACK = ["--host-resolver-rules=MAP *.db.localhost 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", "--no-proxy-server"]


class Tab:
    """Finds controls as a user does, by role and label."""

    def __init__(self, page, site):
        self.page, self.site = page, site
        self.main, self.dialog = page.get_by_role("main"), page.get_by_role("dialog").last
        self.cells = page.get_by_role("gridcell")

    def log_in(self, key, url=None):
        self.page.goto(url or self.site.url)
        self.page.get_by_label("API key").fill(key)
        self.page.keyboard.press("Enter")
        expect(self.page.get_by_role("heading", name="Projects", exact=True)).to_be_visible()

    def open(self, path):
        """Returns when the page and its parts have loaded."""
        self.page.evaluate(
            """hash => { document.querySelector('main').dataset.stale = ''; history.pushState(null, '', hash);
                dispatchEvent(new HashChangeEvent('hashchange')); }""",
            f"#{path}",
        )
        expect(self.page.locator("[data-stale], .loading")).to_have_count(0)

    def click(self, name, within=None):
        (within or self.main).get_by_role("button", name=name, exact=True).click()

    def row(self, text):
        return self.main.get_by_role("row").filter(has_text=text)

    def submit(self, button, fields=None):
        """Fill in the open dialog, and wait until its change is shown."""
        for label, value in (fields or {}).items():
            control = self.dialog.get_by_label(label)
            (control.select_option if control.evaluate("e => e.tagName") == "SELECT" else control.fill)(value)
        self.click(button, self.dialog)
        expect(self.page.locator("dialog form:not(:has([role=alert])), .loading")).to_have_count(0)
        assert not (alerts := self.page.get_by_role("alert").all_inner_texts()), alerts

    def run(self, text, button="Run"):
        self.page.get_by_label("SQL", exact=True).fill(text)
        self.click(button)
        expect(self.page.locator(".loading")).to_have_count(0, timeout=3 * PATIENCE_MS)

    def photograph(self, name):
        if directory := os.environ.get("NEON_SCREENSHOTS"):
            self.page.screenshot(path=f"{directory}/{name}.png", full_page=not self.dialog.count(), animations="disabled")


@contextmanager
def running_browser():
    program = shutil.which("chromium")
    assert program, "the console's tests need Chromium: tools/install-packages shards"
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=program, args=["--disable-gpu", *_ONLY_LOOPBACK])


@contextmanager
def new_tab(browser, site, **options):
    # An offset with a half hour shows any confusion of local time with UTC.
    with browser.new_context(
        **{"timezone_id": "Asia/Kolkata", "viewport": {"width": 1280, "height": 800}} | options
    ) as context:
        context.set_default_timeout(PATIENCE_MS)
        page, problems = context.new_page(), []
        page.on("pageerror", lambda error: problems.append(error.stack))
        page.on("console", lambda message: message.type == "error" and problems.append(message.text))
        yield Tab(page, site)
        assert [text for text in problems if not text.startswith("Failed to load resource")] == [], problems
