"""The check's lock modes and rewrites against ``eugene trace`` on stock Postgres, for all examples of that tool."""

import json
import os
import re
import subprocess

import pytest

from tests.clients import INSTALLED
from tests.oracles.explanations.explained import Explained, keep
from tests.support.stock_server import StockServer

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]

#: Those that block writers, weakest first.
MODES = {
    "ShareLock": "SHARE",
    "ShareRowExclusiveLock": "SHARE ROW EXCLUSIVE",
    "ExclusiveLock": "EXCLUSIVE",
    "AccessExclusiveLock": "ACCESS EXCLUSIVE",
}


def examples():
    """The steps of each example, by the name of a schema for it. The first step makes the tables."""
    return {
        f"{path.parent.name}_{path.stem}".lower(): re.split(r"-- \d+\.sql\n", path.read_text())[1:]
        for path in sorted((INSTALLED / "eugene/examples").glob("[EW]*/*.sql"))
    }


def traced_by_eugene(stock, script, schema, older):
    """Run a transaction. Returns its strongest locks on the older relations, and the tables that it has rewritten."""
    (file := stock.sockets / "step.sql").write_text(script)
    login = "-H", "127.0.0.1", "-p", str(stock.port), "-U", stock.superuser
    command = INSTALLED / "eugene/bin/eugene", "trace", "--disable-temporary", "--commit", "--extra", "-afjson", *login, file
    stock.query(f"alter database postgres set search_path = {schema}")
    report = json.loads(subprocess.check_output(command, env=os.environ | {"PGPASS": "unused"}, timeout=60))
    locks = {
        lock["object_name"]: words
        for mode, words in MODES.items()
        for lock in report["all_locks_acquired"]
        if lock["mode"] == mode and lock["oid"] in older
    }
    hints = " ".join(hint["help"] for statement in report["statements"] for hint in statement["triggered_rules"])
    return locks, set(re.findall(r"The table `\w+\.(\w+)` was rewritten", hints, re.IGNORECASE))


def test_lock_modes_and_rewrites_agree(whole):
    scripts, project, stock = examples(), Explained(whole), StockServer(whole.base / "eugene", whole.major)
    assert len(scripts) == 28
    stock.initialise(fsync="off")
    stock.start()
    try:
        for schema, (first, *_) in scripts.items():
            for run in (project.sql, stock.query):
                run(f"create schema {schema}; set search_path = {schema}; {first}")
        older = {oid for (oid,) in stock.query("select oid from pg_class")}
        steps = {
            (schema, number): step for schema, all_steps in scripts.items() for number, step in enumerate(all_steps[1:], 2)
        }
        # eugene hides the findings that a comment excuses
        expected = {
            key: traced_by_eugene(stock, re.sub("-- eugene: .*", "", step), key[0], older) for key, step in steps.items()
        }
    finally:
        stock.destroy()

    branch, keys = project.make_branch("migrated"), {}
    with project.connect(branch=branch) as session:
        for key, step in steps.items():
            session.execute(f"set search_path = {key[0]}")
            if "concurrently" in step:
                session.execute(step)
                continue
            with session.transaction():
                session.execute(step)
                keys[session.execute("select xid(pg_current_xact_id())::text::bigint").fetchone()[0]] = key
    found = dict.fromkeys(steps, ({}, set()))
    for transaction in keep("eugene", project.check(branch, locks_only=True))["transactions"]:
        tables = {table["table"].rpartition(".")[2]: table for table in transaction["tables"]}
        locks = {name: table["lock"] for name, table in tables.items() if table["lock"]}
        found[keys[transaction["xid"]]] = locks, {name for name, table in tables.items() if table["rewritten"]}
    print(len(steps), "steps,", *(sum(len(one[part]) for one in expected.values()) for part in (0, 1)), "locks and rewrites")
    assert any(rewritten for _, rewritten in expected.values())
    assert {key: (found[key], expected[key]) for key in steps if found[key] != expected[key]} == {}
    project.purge()
