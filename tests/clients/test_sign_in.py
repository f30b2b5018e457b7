"""A team signs in at npm's oidc-provider: in Chromium through the proxy, and with Neon's CLI."""

import contextlib
import json
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from playwright.sync_api import expect

from neon_services.local.control_plane import ZONE
from neon_services.local.processes import write_private
from neon_services.local.services import wait_ready
from tests.clients import INSTALLED
from tests.harness.manual import documented
from tests.harness.waiting import wait_until
from tests.support.cluster import free_port
from tests.support.console_support import new_tab, running_browser
from tests.support.local_support import local as local

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]

CONSOLE = f"https://console.{ZONE}/"


@contextlib.contextmanager
def running_provider(port, tls, callback):
    command = ["node", Path(__file__).with_name("provider.mjs"), INSTALLED / "oidc/node_modules", str(port), tls, callback]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert "listening\n" in iter(process.stdout.readline, "")
            yield process
        finally:
            process.kill()


@pytest.fixture(scope="module")
def provider(whole):
    port, tls, control = free_port(), whole.base / "tls", whole.control.process
    with running_provider(port, tls, f"{CONSOLE}api/v2/oauth/callback") as process:
        settings = {"issuer": f"https://127.0.0.1:{port}", "client_id": "neon", "client_secret": "a+secret/with:signs%"}
        settings |= {"console_url": CONSOLE, "admin_groups": ["database-admins"]}
        write_private(whole.base / "oidc.json", json.dumps(settings | {"ca_certificate": (tls / "ca-local.pem").read_text()}))
        control.stop()
        control.argv += ["--oidc-config", str(whole.base / "oidc.json")]
        control.start()
        wait_ready(control, f"{whole.control.url}/status")
        yield process


@pytest.fixture(scope="module")
def browser(provider):
    with running_browser() as found:
        yield found


def log_in_at_provider(page, name):
    page.get_by_placeholder("Enter any login").fill(name)
    page.get_by_placeholder("and password").fill("any")
    page.get_by_role("button", name="Sign-in").click()
    page.get_by_role("button", name="Continue").click()


@pytest.fixture
def sign_in(browser):
    with contextlib.ExitStack() as tabs:

        def sign_in(name, path=""):
            tab = tabs.enter_context(new_tab(browser, None, ignore_https_errors=True))
            tab.page.goto(f"{CONSOLE}#{path}")
            tab.photograph("sign-in")
            tab.click("Sign in with your company account")
            log_in_at_provider(tab.page, name)
            expect(tab.page.get_by_role("navigation")).to_contain_text(f"{name}@example.org")
            return tab

        yield sign_in


def test_a_day_of_a_team(project, sign_in):
    project.sql("CREATE TABLE people AS SELECT 1 AS id, 'ada@example.org' AS email")
    project.protect()
    dana, victor = sign_in("dana"), sign_in("victor")
    expect(dana.main).to_contain_text("You have no role in a project")
    olga = sign_in("olga", f"{project.path}/access")
    olga.click("Add a group")
    olga.submit("Add group", {"Group": "/teams/backend"})
    olga.click("Add a user")
    olga.submit("Add user", {"User": "VICTOR <victor@example.org>", "Role": "viewer"})
    olga.photograph("access")

    victor.open(f"{project.path}/sql")
    expect(victor.main).to_contain_text("You are a viewer")
    dana.open(f"{project.path}/sql")
    expect(dana.main).to_contain_text("Only owners may use this branch")
    olga.open(f"{project.path}/branch")
    olga.click("New branch")
    olga.dialog.get_by_label("Contents").select_option("masked")
    olga.dialog.get_by_label("Rule for people.email").select_option("Set to NULL")
    olga.click("Keep all other columns unmasked", olga.dialog)
    olga.dialog.get_by_label("Approve these rules").check()
    olga.photograph("approve")
    olga.submit("Create branch", {"Name": "sample"})
    expect(olga.page.get_by_text("Approved the rules")).to_be_visible()

    dana.open(f"{project.path}/branch")
    dana.photograph("protected-for-developer")
    dana.click("New branch")
    dana.submit("Create branch", {"Name": "dana's"})
    expect(dana.main).to_contain_text("Created bydana@example.org")
    dana.click("Connect")
    for label in ("Personal login", "Show password"):
        dana.dialog.get_by_label(label).check()
    expect(dana.dialog.locator("pre")).to_contain_text(re.compile(r"neon_person_dana_\w+:npg_"))
    dana.photograph("personal-login")
    uri = dana.dialog.locator("pre").inner_text().replace("sslmode=disable", "sslmode=require")
    assert project.query("SELECT * FROM people", uri=uri) == [(1, None)]
    dana.click("Close", dana.dialog)
    dana.click("Delete branch")
    dana.submit("Delete branch", {"to confirm": "dana's"})
    dana.photograph("deleted")
    dana.click("Recover")
    dana.submit("Recover")
    assert "dana's" in project.branches()

    olga.open(f"{project.path}/settings")
    olga.click("Edit quotas")
    olga.submit("Save", {"Size of each branch": "1.5"})
    olga.photograph("quotas")
    assert project.api("GET", project.path)["project"]["settings"]["quota"] == {"logical_size_bytes": 3 << 29}
    olga.open(f"/audit?project={project.id}")
    expect(olga.row("Create masked branch").first).to_contain_text(re.compile("dana@example.org.*Succeeded"))
    expect(olga.row("Create personal login")).to_have_count(1)
    expect(olga.row("Change project")).to_contain_text("settings.quota")
    olga.photograph("audit-of-team")
    olga.open("/people")
    olga.photograph("people")
    olga.click("Remove", olga.row("victor@"))
    olga.submit("Remove user")
    expect(victor.main).to_contain_text("an admin has removed you")
    dana.click("Log out", dana.page)
    expect(dana.page.get_by_label("API key")).to_be_visible()


@pytest.mark.parametrize("program", ["neon/dist/cli.js", "neonctl/cli.js"])
def test_neonctl_auth(project, browser, shell, tmp_path, program):
    project.api("PUT", f"{project.path}/grants", {"group": "/teams/backend", "role": "developer"})
    del shell.environment["NEON_API_KEY"]
    shell.environment |= {"NEON_OAUTH_HOST": f"{CONSOLE}api/v2/oauth", "BROWSER": "true"}
    shell.install("neonctl", "node", INSTALLED / "cli/node_modules" / program, "--no-analytics")
    with ThreadPoolExecutor() as background, new_tab(browser, None, ignore_https_errors=True) as tab:
        (said := tmp_path / "said").touch()
        done = background.submit(shell.run, f"{documented('neonctl auth')} 2> {said}")
        tab.page.goto(wait_until(lambda: re.search(r"Auth Url: (\S+)\n", said.read_text()), "the address")[1])
        log_in_at_provider(tab.page, "dana")
        done.result()
    assert "dana@example.org" in shell.run("neonctl me")
    shell.run("neonctl branches create --name dev")
    assert project.branches()["dev"]["created_by"] == {"name": "dana@example.org"}
    assert "needs the role owner" in shell.run(f"neonctl projects delete {project.id}", status=1)


def test_the_cli_manages_keys(project, shell):
    assert "org-default" in shell.run("neonctl orgs list")
    made = {
        scope: json.loads(shell.run(f"neonctl api-keys create --name nightly {scope} -o json 2> /dev/null"))
        for scope in ("", "--org-id org-default", f"--project-id {project.id}")
    }
    key = made[f"--project-id {project.id}"]
    assert "main" in shell.run(f"NEON_API_KEY={key['key']} neonctl branches list")
    assert "only" in shell.run(f"NEON_API_KEY={key['key']} neonctl projects create", status=1)
    listed = json.loads(shell.run("neonctl api-keys list --org-id org-default -o json"))
    assert [one["id"] for one in listed if one["name"] == "nightly" and one["last_used_at"]] == [key["id"]]
    for one in made.values():
        shell.run(f"neonctl api-keys revoke {one['id']} --org-id org-default")
    assert "nightly" not in shell.run("neonctl api-keys list -o json")


def test_keys_work_while_the_provider_is_down(project, provider, browser, whole):
    provider.kill()
    provider.wait()
    with new_tab(browser, None, ignore_https_errors=True) as tab:
        tab.log_in(whole.control.key, CONSOLE)
        expect(tab.main).to_contain_text("shop")


def test_neon_local_admits_a_group(whole, browser, local):
    port, tls, config = free_port(), whole.base / "tls", local.data.with_name("oidc.json")
    settings = {"issuer": f"https://127.0.0.1:{port}", "client_id": "neon", "client_secret": "a+secret/with:signs%"}
    settings |= {"allowed_groups": ["/teams/backend"], "ca_certificate": (tls / "ca-local.pem").read_text()}
    config.write_text(json.dumps(settings))
    local.argv += ["--oidc-config", str(config)]
    local.start()
    callback = re.search(r"(http://\S+/)api/v2/oauth/callback", local.text)
    with running_provider(port, tls, callback[0]):
        for name, text in (("dana", "You have no role in a project"), ("victor", "neither a group")):
            with browser.new_context(ignore_https_errors=True) as context:
                (page := context.new_page()).goto(callback[1])
                page.get_by_text("Sign in with your company account").click()
                log_in_at_provider(page, name)
                expect(page.locator("body")).to_contain_text(text)
