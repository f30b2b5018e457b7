"""The console of ``make local`` in Debian's Chromium. A script error or a CSP violation fails the test."""

import os
import re
import shutil
import signal
import tempfile
from contextlib import contextmanager
from pathlib import Path

import psycopg
from playwright.sync_api import expect, sync_playwright

from neon_services.local.control_plane import for_drivers
from neon_services.local.processes import end_leftovers, make_directory
from neon_services.local.services import http, installed_majors
from neon_services.local.state import read_state
from tests.support.cluster import free_port
from tests.support.local_support import Local, execute

#: As a time field takes it, which allows no trailing zero.
LOCAL_TIME = """SELECT to_char(now() AT TIME ZONE 'Asia/Kolkata', 'YYYY-MM-DD"T"HH24:MI:SS.FF2"9"')"""
PATIENCE_MS = 120_000
expect.set_options(timeout=PATIENCE_MS)
_ONLY_LOOPBACK = ["--host-resolver-rules=MAP *.db.localhost 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", "--no-proxy-server"]


class Site:
    """A running ``neon-local``, as its output describes it."""

    def __init__(self, local):
        self.local = local
        self.link = re.search(r"http://\S+#login=\S+", local.text)[0]
        self.url, _, self.key = self.link.partition("/#login=")

    def api(self, method, path, body=None):
        return http(method, f"{self.url}/api/v2{path}", body, timeout=300, token=self.key)


class Project:
    def __init__(self, site, name, **wish):
        made = site.api("POST", "/projects", {"project": {"name": name, **wish}})
        self.site, self.id, self.main = site, made["project"]["id"], made["branch"]["id"]
        self.path, self.endpoint = f"/projects/{self.id}", f"/endpoints/{made['endpoints'][0]['id']}"

    def api(self, method, path="", body=None):
        return self.site.api(method, self.path + path, body)

    def branches(self):
        return {branch["name"]: branch for branch in self.api("GET", "/branches")["branches"]}

    def add_branch(self, name, **wish):
        body = {"branch": {"name": name, **wish}, "endpoints": [{"type": "read_write"}]}
        return self.api("POST", "/branches", body)["branch"]["id"]

    def uri(self, branch=""):
        query = f"database_name=neondb&role_name=neondb_owner&branch_id={branch}"
        return for_drivers(self.api("GET", f"/connection_uri?{query}")["uri"])

    def connect(self):
        return psycopg.connect(self.uri(), autocommit=True)

    def sql(self, text, branch=""):
        return execute(self.uri(branch), text)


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
def running_site():
    with tempfile.TemporaryDirectory(prefix="neon-local-") as directory:
        Path(directory).chmod(0o755)
        local = Local(Path(directory).resolve() / "data")
        # Another neon-local that starts at the same time would choose the same default ports.
        make_directory(local.data)
        state = read_state(local.data / "state.json", installed_majors())
        state.ports = {name: free_port() for name in state.ports}
        state.save(local.data / "state.json")
        try:
            local.start(180)
            yield Site(local)
        finally:
            local.signal(signal.SIGKILL)
            local.popen.wait()
            end_leftovers(local.data)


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
