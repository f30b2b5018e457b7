"""Undoes the data-changing transactions of Postgres's regression suite, each right after its commit.

The tables must then equal those just before it, unless the undo has named a reason. psql runs the suite in single steps.
The undos alternate between a trial on a new branch, and the SQL file in a transaction that is rolled back.
A series of INSERTs into one table is one undo of several transactions, which halves the time.

Run as root: ``python -m tests.oracles.differential.undo.regression [--share 0.05] [TEST ...]``
"""

import argparse
import os
import random
import re
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

import psycopg

from neon_services.local.processes import make_directory
from tests.harness import seeds
from tests.oracles.suites.sources import fetch_tests
from tests.support.api_support import ApiProject
from tests.support.cluster import installed_major
from tests.support.control_plane_support import running_whole
from tests.support.row_history import ask

_DATABASE = "regression"
_UNDOS_OF_A_CLUSTER = 800  # each starts two or three computes, and a host can start 3,000 in an hour
_ASKED, _STEP = b"***(press return to proceed", b"***(Single step mode"
_WRITES = re.compile(rb"(?is)\s*(begin|start|insert|update|delete|merge|truncate|copy .* from|with .*(insert|update|delete)\s)")
_INSERT = re.compile(rb"(?i)\s*insert\s+into\s+([\w.]+)[^;]*\bvalues\b(?![^;]*conflict)")
_TABLES = """select format('%I.%I', nspname, relname) from pg_class c join pg_namespace n on n.oid = relnamespace
where relkind = 'r' and relpersistence = 'p' and c.oid >= 16384"""
#: Those that a test can write: what it makes, what it names, and the children of that.
_OF_TEST = """with recursive own(oid) as (select oid from pg_class where oid > %s::oid or relname = any (%s)
  union select inhrelid from pg_inherits join own on inhparent = own.oid)
select format('%%I.%%I', nspname, relname) from own join pg_class using (oid) join pg_namespace n on n.oid = relnamespace"""
_DIGEST = "select {}, count(*), sum(hashtextextended(row(t.*)::text, 0)::numeric) from only {} t"
_IS_IDLE = (
    "select xact_start is null from pg_stat_activity where application_name = 'suite' and backend_type = 'client backend'"
)
#: Two tests use functions in C to store values that Postgres cannot read or send. The undo must refuse those.
_FORGED = "has damaged text|row type of datum tuple was altered"
_FIXED = "reset search_path; set datestyle = iso; set extra_float_digits = 3; set lock_timeout = '2s'"


def contents(session, labels=None):
    session.execute(_FIXED)
    labels = [label for (label,) in session.execute(_TABLES) if labels is None or label in labels]
    return _digests(session, labels) if labels else {}


def _digests(session, labels):
    """The suite damages some tables on purpose, or lets their indexes raise errors. Those are left out."""
    query = " union all ".join(_DIGEST.format(at, label) for at, label in enumerate(labels))
    try:
        return {labels[at]: digest for at, *digest in session.execute(query.encode())}
    except (psycopg.DataError, psycopg.ProgrammingError):
        half = len(labels) // 2
        return _digests(session, labels[:half]) | _digests(session, labels[half:]) if half else {}


class Judge:
    def __init__(self, project):
        self._project, self.verdicts, self.transactions = project, Counter(), 0
        self._session = project.connect("root", database=_DATABASE)
        self._session.prepare_threshold = None

    def is_between_transactions(self):
        return all(is_idle for (is_idle,) in self._session.execute(_IS_IDLE))

    def begin_test(self, script):
        (last_oid,) = self._session.execute("select max(oid)::bigint from pg_class").fetchone()
        self._scope = str(last_oid), sorted(set(re.findall(r"\w+", script.read_text(errors="replace").lower())))

    def begin(self):
        (self._since,) = self._session.execute("select pg_current_wal_flush_lsn()::text").fetchone()
        self._before = contents(self._session, {label for (label,) in self._session.execute(_OF_TEST, self._scope)})

    def end(self, what):
        after = contents(self._session, self._before)
        if not (changed := {label for label, digest in self._before.items() if after.get(label) != digest}):
            return
        where = {"database_name": _DATABASE, "since": self._since, "limit": 10_000}
        listed = ask(self._project, "transactions", **where)["transactions"]
        body = {
            "transaction_ids": [one["id"] for one in listed if one["tables"]],
            "database_name": _DATABASE,
            "role_name": "root",
        }
        if not body["transaction_ids"] and changed.isdisjoint(after):
            return  # it has only renamed these tables
        is_trial = self.verdicts.total() % 2 == 0
        self.transactions += len(body["transaction_ids"])
        try:
            report = ask(self._project, "undo", **body, trial=is_trial, skip_conflicts=True, confirm=True)
            verdict = report if isinstance(report, str) else self._verdict(report, changed, is_trial)
        except (psycopg.Error, OSError) as error:
            verdict = f"the request or the SQL fails: {error}"
        if re.search(_FORGED, verdict):
            verdict, report = "left out", {"conflicts": [], "notes": [verdict]}
        is_fine = verdict in ("equal", "conflicts", "left out")
        self.verdicts[verdict if is_fine else "wrong"] += 1
        if verdict != "equal":
            reasons = {one["reason"] for one in report["conflicts"]} or report["notes"] if is_fine else ""
            print(f"{verdict}, {'trial' if is_trial else 'file'}: {what} {reasons}", flush=True)

    def _verdict(self, report, changed, is_trial):
        if is_trial:
            with self._project.connect("root", report["applied_to"], _DATABASE) as session:
                undone = contents(session, changed)
            self._project.api("DELETE", f"{self._project.of(report['applied_to'])}?hard_delete=true")
        else:
            try:
                self._session.execute(report["sql"].removesuffix("COMMIT;\n").encode())
                undone = contents(self._session, changed)
            finally:
                self._session.execute("rollback")
        wrong = {label for label in changed if undone.get(label) != self._before[label]}
        if not wrong:
            return "equal"
        conflicting = {one["table"] for one in report["undo"] if one["skipped"]}
        named = {label for label in wrong if any(label in note for note in report["notes"] if "has no key" not in note)}
        if unnamed := wrong - conflicting - named:
            return f"{', '.join(sorted(unnamed))} differs without a reason"
        return "conflicts" if conflicting else "left out"


def _statements(psql):
    """Each statement that psql is about to send. It goes on when the next one is asked for."""
    text = b""
    for line in psql.stdout:
        if line.startswith(_ASKED):
            yield text.strip()
            psql.stdin.write(b"\n")
            psql.stdin.flush()
        text = b"" if _STEP in line else text + line


def run_test(project, judge, script, environment, is_chosen):
    login = psycopg.conninfo.make_conninfo(project.conninfo("root", database=_DATABASE), application_name="suite")
    series = None
    judge.begin_test(script)
    argv, what = ["psql", "-Xqs", "--output=/dev/null", "--file", script, login], ""
    with subprocess.Popen(
        argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, env=environment
    ) as psql:
        for statement in _statements(psql):
            table = (found := _INSERT.match(statement)) and found[1]
            if what and not (table and table == series) and judge.is_between_transactions():
                judge.end(what)
                what = ""
            if not what and _WRITES.match(statement) and is_chosen() and judge.is_between_transactions():
                judge.begin()
                series = table
                what = f"{script.stem}: {' '.join(statement.decode(errors='replace').split())[:150]}"
    if what:
        judge.end(what)


def judge_some(judged, is_chosen, totals):
    """Judge these tests on a new cluster, and run the earlier ones for their tables. Returns those that are left."""
    with running_whole("undo-regress") as whole, tempfile.TemporaryDirectory() as scratch:
        source, project = fetch_tests(whole.major) / "regress", ApiProject(whole)
        project.add_role("root", superuser=True)
        project.add_database(_DATABASE, owner="root")
        Path(scratch).chmod(0o755)
        make_directory(Path(scratch, "results"))
        environment = os.environ | {"PG_ABS_SRCDIR": str(source), "PG_LIBDIR": str(source), "PG_ABS_BUILDDIR": scratch}
        environment |= {"PG_DLSUFFIX": ".so", "PGDATESTYLE": "Postgres, MDY", "PGTZ": "PST8PDT"}
        judge, left = Judge(project), list(judged)
        for name in _schedule():
            if not left or judge.verdicts.total() > _UNDOS_OF_A_CLUSTER:
                break
            run_test(project, judge, source / f"sql/{name}.sql", environment, is_chosen if name in left else bool)
            if name in left:
                left.remove(name)
                print(f"{name}: {judge.transactions} {dict(judge.verdicts)}", file=sys.stderr, flush=True)
    totals.update(judge.verdicts, transactions=judge.transactions)
    return left


def _schedule():
    schedule = fetch_tests(installed_major()) / "regress/parallel_schedule"
    return " ".join(re.findall(r"(?m)^test: (.*)", schedule.read_text())).split()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--share", type=float, default=1, help="of the transactions, chosen by NEON_SEED")
    parser.add_argument("tests", nargs="*", help="judge only these, and run the earlier ones for their tables")
    parser.add_argument("--first", metavar="TEST", help="judge this one and all later ones")
    arguments, choose, names, totals = parser.parse_args(), random.Random(seeds.current()), _schedule(), Counter()
    if unknown := {*arguments.tests, arguments.first or names[0]}.difference(names):
        parser.error(f"the suite has no test {min(unknown)}")
    left = names[names.index(arguments.first) :] if arguments.first else arguments.tests or names
    while left:
        left = judge_some(dict.fromkeys(left), lambda: choose.random() < arguments.share, totals)
    print(f"{totals.pop('transactions')} transactions in these undos: {dict(totals)}")
    sys.exit(bool(totals["wrong"]) or not totals["equal"])


if __name__ == "__main__":
    main()
