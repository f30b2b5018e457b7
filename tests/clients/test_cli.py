"""The commands of Neon's CLI that an application developer uses beside those for branches."""

import json

import psycopg
import pytest

from tests.harness.manual import documented
from tests.harness.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]

_REPORTS = (
    "table-sizes index-sizes unused-indexes seq-scans long-running-queries stalled-queries locks outliers calls vacuum-stats"
    " bloat replication-slots subscriptions"
)


def test_env_pull_writes_the_connection_strings(project, shell, tmp_path):
    shell.run(f"neonctl env pull --project-id {project.id} --branch main")
    for name in ("DATABASE_URL", "DATABASE_URL_UNPOOLED"):
        assert shell.run(f'. ./.env.local; psql "${name}" -Atc "select 42"') == "42\n"


def test_logs(project, shell):
    with pytest.raises(psycopg.errors.DivisionByZero):
        project.sql("select 1 / 0")
    wait_until(lambda: "division by zero" in shell.run(documented("neonctl logs query")), "the error in the log")
    first = json.loads(shell.run("neonctl logs query --limit 1 --since 10m -o json"))
    second = json.loads(shell.run(f"neonctl logs query --limit 1 --since 10m -o json --cursor={first['next_cursor']}"))
    assert first["logs"] != second["logs"] and len(second["logs"]) == 1
    assert "severity_text" in shell.run("neonctl logs fields")
    assert "ERROR" in shell.run("neonctl logs field-values severity_text")


def test_inspect(project, shell):
    project.sql("create extension pg_stat_statements", "create table orders (id int primary key)", "table orders")
    said = {report: json.loads(shell.run(f"neonctl inspect db {report} -o json")) for report in _REPORTS.split()}
    for report in ("table-sizes", "index-sizes", "calls", "vacuum-stats"):
        assert "orders" in json.dumps(said[report]), report
    for report in ("lfc-hit-rate", "working-set"):
        assert "CREATE EXTENSION neon" in shell.run(f"neonctl inspect db {report}", status=1)
    with pytest.raises(psycopg.errors.FeatureNotSupported, match="cache hit ratio"):
        project.sql("create extension neon")
