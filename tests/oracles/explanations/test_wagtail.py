"""The check against pgreplay, which runs Wagtail's logged statements again on a migrated stock Postgres."""

import csv
import re
import subprocess

import pytest

from tests.oracles.explanations.applications import Wagtail
from tests.oracles.explanations.explained import Explained, alarms, keep
from tests.support.stock_server import StockServer

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]

MIGRATIONS = {
    "empty": "select",
    "harmless": """set lock_timeout = '1s'; create table notes (id int); alter table wagtailcore_page add note text;
        alter table wagtailcore_revision add is_old bool not null default false""",
    "dropped-columns": "alter table wagtailcore_page drop seo_title; alter table auth_user drop last_login",
    "renamed-columns": """alter table wagtailcore_revision rename object_str to title;
        alter table wagtailsearch_indexentry rename title_norm to norm""",
    "dropped-tables": "drop table wagtailredirects_redirect, wagtailcore_pageviewrestriction cascade",
    "renamed-tables": "alter table wagtailcore_site rename to sites; alter table django_session rename to sessions",
    "required-columns": """alter table wagtailcore_pagelogentry add address text not null default '';
        alter table wagtailcore_pagelogentry alter address drop default; alter table django_session add agent text not null""",
}
#: The fields of Postgres's CSV log. pgreplay knows only the first 22.
ROLE, SEVERITY, CODE, MESSAGE, STATEMENT, KNOWN_FIELDS = 1, 11, 12, 13, 19, 22
#: A table, a column, or the value of a required column is missing.
MISSING = ("42P01", "42703", "23502")
_VALUE = re.compile(r"'(?:[^']|'')*'|\$\d+|-?\b\d[\d.]*|\b(?:true|false|null)\b|::\w+(?:\[])?|[\s(),]", re.IGNORECASE)


def shape(statement):
    """What a logged statement and its normalised text have in common."""
    return _VALUE.sub("", re.sub(r"^DECLARE \S+", "", statement))


class Stock(StockServer):
    def logged(self, action):
        """The records of the application's role during an action."""
        log = self.pgdata / "log/server.csv"
        log.unlink(missing_ok=True)
        self.start()
        try:
            action()
        finally:
            self.stop()
        with log.open(newline="") as file:
            return [record for record in csv.reader(file) if record[ROLE] == "app"]

    def replay(self, migration):
        """Replay on a migrated copy of the new site. Returns the records of the errors."""

        def action():
            self.query("drop database cms")
            self.query("create database cms owner app template new_site")
            self.query(f"set role app; {migration}", "cms")
            command = ["pgreplay", "-c", "-j", "-s", "1000", "-h", "127.0.0.1", "-p", str(self.port), self.sockets / "work.csv"]
            subprocess.run(command, check=True, timeout=300)

        records = self.logged(action)
        assert len(records) > 2000, "pgreplay has skipped the statements"
        return [record for record in records if record[SEVERITY] == "ERROR"]


@pytest.fixture(scope="module")
def stock(whole, tmp_path_factory):
    server = Stock(whole.base / "replay", whole.major)
    logging = {"logging_collector": "on", "log_destination": "csvlog", "log_filename": "server", "log_rotation_size": 0}
    server.initialise(fsync="off", log_statement="all", log_connections="on", log_disconnections="on", **logging)
    site = Wagtail(tmp_path_factory.mktemp("stock"), f"{server.uri} user=app dbname=cms")

    def create():
        server.query("create role app login")
        server.query("create database cms owner app")
        site.migrate()
        server.query("create database new_site template cms")

    server.logged(create)
    # In a transaction, the first error would hide all later ones.
    control = re.compile(r"statement: (BEGIN|COMMIT|ROLLBACK|SAVEPOINT|RELEASE)")
    records = [record[:KNOWN_FIELDS] for record in server.logged(site.work) if not control.match(record[MESSAGE])]
    with (server.sockets / "work.csv").open("w", newline="") as file:
        csv.writer(file, lineterminator="\n").writerows(records)
    yield server
    server.destroy()


@pytest.fixture(scope="module")
def production(whole, tmp_path_factory):
    """The site is migrated on another branch, so that its history has only the work."""
    project = Explained(whole)
    setup = project.make_branch("setup")
    Wagtail(tmp_path_factory.mktemp("setup"), project.conninfo(branch=setup)).migrate()
    project.main = project.make_branch("production", parent_id=setup)
    project.api("POST", f"{project.of()}/set_as_default")
    Wagtail(tmp_path_factory.mktemp("site"), project.conninfo()).work()
    yield project
    project.purge()


def check_after(project, name):
    branch = project.make_branch(name, parent_id=project.main)
    project.sql("delete from django_session", MIGRATIONS[name], branch=branch)
    project.work("suspend", branch)
    return keep(f"wagtail-{name}", project.check(branch))


@pytest.mark.parametrize("name", ["empty", "harmless"])
def test_a_compatible_migration_passes_with_most_calls_checked(stock, production, name):
    assert not [record for record in stock.replay(MIGRATIONS[name]) if record[CODE] in MISSING]
    check = check_after(production, name)
    assert check["verdict"] == "pass" and not alarms(check)
    assert check["statements"] > 200 and check["checked_calls"] >= 0.9


@pytest.mark.parametrize("name", [name for name in MIGRATIONS if name not in ("empty", "harmless")])
def test_the_statements_that_fail_in_a_replay_are_the_findings(stock, production, name):
    failed = {shape(record[STATEMENT]): record for record in stock.replay(MIGRATIONS[name]) if record[CODE] in MISSING}
    assert failed
    check = check_after(production, name)
    found = {shape(one["statement"]): one for one in check["findings"] if (one["level"], one["kind"]) == ("fail", "error")}
    print(name, len(failed), "statements fail in the replay, and", len(found), "in the check")
    assert check["verdict"] == "fail"
    assert [record[STATEMENT] for key, record in failed.items() if key not in found] == []
    assert [one for key, one in found.items() if key not in failed] == []
    for key, record in failed.items():
        missing = re.search(r'(?:column|relation) "?([\w.]+)', record[MESSAGE])[1]
        assert missing in " ".join(found[key]["details"])
