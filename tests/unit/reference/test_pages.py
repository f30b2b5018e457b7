"""The pages of docs/reference are up to date, and what they state by hand agrees with the code."""

import os
import re
import shutil

import pytest

from neon_services.pageserver import settings as pageserver_settings
from neon_services.proxy import server as proxy_server
from neon_services.proxy.https.sql_http import BadRequest, read_statement
from tools.reference import limits, pages
from tools.reference.__main__ import files
from tools.reference.pages import DIRECTORY, ROOT

MINIMAL_TOML = {"remote_storage": '{local_path = "bucket"}', "control_plane_api": '"http://127.0.0.1:1234/upcall/v1"'}


def rows(page, heading=""):
    """The cells of the table rows of a page, or of one section, whose first cell is code."""
    text = (DIRECTORY / page).read_text()
    text = text.partition(f" {heading}\n")[2].partition("\n#")[0] if heading else text
    return [[cell.strip(" `") for cell in re.split(r"(?<!\\)\|", line)[1:-1]] for line in re.findall(r"(?m)^\| `.*", text)]


def test_the_pages_are_up_to_date_whatever_the_machine(monkeypatch):
    sysconf = os.sysconf
    monkeypatch.setattr(os, "sysconf", lambda name: sysconf(name) * (3 if name == "SC_PHYS_PAGES" else 1))
    monkeypatch.setattr(os, "cpu_count", lambda: 97)
    monkeypatch.setenv("COLUMNS", "41")
    monkeypatch.setenv("POSTGRES_PATH", "/elsewhere/postgres")
    generated = files()
    stale = pages.update(generated, check=True)
    assert stale is None, stale
    assert not [name for name, text in generated.items() if f"{ROOT}/" in text]


def test_a_stale_page_is_reported_with_the_command_and_then_repaired(tmp_path, monkeypatch):
    page = shutil.copytree(DIRECTORY, tmp_path / "reference") / "limits.md"
    monkeypatch.setattr(pages, "DIRECTORY", page.parent)
    fresh = limits.page()
    page.write_text(fresh.replace("| Projects |", "| Tenants |"))
    assert re.search("limits.md.*make reference", pages.update({"limits.md": limits.page()}, check=True))
    assert page.read_text() != fresh
    pages.update({"limits.md": limits.page()}, check=False)
    assert page.read_text() == fresh


def test_the_metrics_of_alerts_are_listed():
    names = {row[0] for row in rows("metrics.md")}
    rules = "".join(path.read_text() for path in ROOT.glob("roles/monitoring/*/*") if "alert" in path.name and path.is_file())
    used = set(re.findall(r"\b(?:safekeeper|pageserver|proxy|control_plane|recovery_drill)_[a-z_]+(?=[\[{ )])", rules))
    assert "recovery_drill_success" in used
    assert not {re.sub("_(bucket|sum|count)$", "", name) for name in used - names} - names


def load(directory, keys):
    (directory / "identity.toml").write_text("id = 1\n")
    (directory / "pageserver.toml").write_text("".join(f"{key} = {value}\n" for key, value in (MINIMAL_TOML | keys).items()))
    return pageserver_settings.load_settings(directory)


def comparable(settings):
    """Its fields, with the attributes of those that compare by identity."""
    values = {name: getattr(settings, name) for name in dir(settings) if not name.startswith("_")}
    return {name: getattr(value, "__dict__", value) for name, value in values.items() if not callable(value)}


def test_the_defaults_of_pageserver_toml_are_those_of_the_code(tmp_path):
    defaults = {key: value for key, value, _ in rows("settings.md", "pageserver.toml") if value not in ("", "**required**")}
    assert comparable(load(tmp_path, defaults)) == comparable(load(tmp_path, {}))


def test_every_key_of_pageserver_toml_is_listed():
    listed = {row[0].partition(".")[0] for row in rows("settings.md", "pageserver.toml")}
    assert listed == set(pageserver_settings._File.__struct_fields__)


def test_the_limit_of_sql_parameters():
    read_statement({"query": "", "params": [None] * limits.SQL_PARAMETERS})
    with pytest.raises(BadRequest):
        read_statement({"query": "", "params": [None] * (limits.SQL_PARAMETERS + 1)})


def test_the_connection_limit_of_a_deployed_proxy(monkeypatch):
    setting = re.search(r"LimitNOFILE=(\d+)", (ROOT / "roles/proxy/templates/proxy.service.j2").read_text())
    monkeypatch.setattr(proxy_server.resource, "getrlimit", lambda _: (1024, int(setting[1])))
    monkeypatch.setattr(proxy_server.resource, "setrlimit", lambda *_: None)
    assert f"`{setting[0]}`, which allows {proxy_server.most_connections():,} Postgres" in (DIRECTORY / "limits.md").read_text()
