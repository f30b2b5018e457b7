"""Random mistakes among an application's writes. The oracle is stock Postgres, which runs the same history without them.

After the undo, each row is the oracle's, or is listed as a conflict and unchanged. A write of the application that has another
effect without the mistakes has no oracle, so its rows only have to keep what it wrote.

Run as root: ``python -m tests.oracles.differential.undo.histories [--rounds 200] [--first 0]``
"""

import argparse
import random
import re
import subprocess
import threading
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import psycopg
from psycopg import errors
from psycopg.conninfo import make_conninfo

from tests.harness import seeds
from tests.oracles.differential.undo.schemas import ROWS, Generator
from tests.support.api_support import ApiProject
from tests.support.cluster import installed_major
from tests.support.control_plane_support import running_whole
from tests.support.row_history import MODES, ask, position
from tests.support.stock_server import StockServer

ODD_SETTINGS = {
    "datestyle": "German",
    "intervalstyle": "sql_standard",
    "array_nulls": "off",
    "xmloption": "document",
    "extra_float_digits": "-5",
    "search_path": "nowhere",
    "standard_conforming_strings": "off" if installed_major() < 19 else "on",
    "client_encoding": "LATIN1",
    "default_transaction_isolation": "serializable",
    "default_transaction_read_only": "on",
}
#: What cannot be undone even if nobody else has written.
_LIMITS = ("DEFERRABLE", "would act on that")
_PARENT = 3  # the number of that column
_COLUMNS = """select attnum, attname, atttypid::regtype::text from pg_attribute
where attrelid = %s::regclass and attnum > 0 and not attisdropped and attname not in ('hits', 'stamp')"""


def _rows(session, tables):
    """By table and ID, the rows with their exact values by the numbers of their columns."""
    found = defaultdict(list)
    for table in tables:
        columns = session.execute(_COLUMNS, [table.name]).fetchall()
        forms = {"xml": "{}::text", "tsquery": "tsquerysend({})::text"}
        values = ", ".join(forms.get(kind, "format('%L', {})").format(name) for _, name, kind in columns)
        for key, *row in session.execute(f"select id, {values} from {table.name} t order by t::text"):
            found[table.name, key].append(dict(zip((number for number, _, _ in columns), row, strict=True)))
    return dict(found)


def _differing(one, other):
    return {key for key in one.keys() | other.keys() if one.get(key) != other.get(key)}


def _attempt(session, statement):
    try:
        session.execute(statement)
    except (psycopg.IntegrityError, psycopg.ProgrammingError, psycopg.NotSupportedError):
        return False
    return True


class Round:
    def __init__(self, project, database, ours, stock, choose):
        self._project, self._database, self._ours, self._stock, self._choose = project, database, ours, stock, choose
        self._made = Generator(choose)
        self._tables, self.log, self._kinds, self._xids = self._made.tables, [], set(), []
        self._statements, self._updated, self._created = [], set(), set()
        self._written, self._without_oracle, self._has_migrated = defaultdict(dict), set(), False

    def _state(self, session=None):
        return _rows(session or self._ours, self._tables)

    def _archived(self):
        return {(one.name, key) for one in self._tables for (key,) in self._ours.execute(f"select id from archive{one.name}")}

    def _mistake(self):
        before = self._state()
        while True:
            kinds, statements = zip(*(self._made.mistake() for _ in range(self._choose.randint(1, 2))), strict=True)
            self._ours.execute("begin")
            if _attempt(self._ours, "; ".join([*statements, "set constraints all immediate"])) and self._state() != before:
                break
            self._ours.execute("rollback")
        self._xids += self._ours.execute("select xid(pg_current_xact_id())::text::bigint").fetchone()
        self._ours.execute("commit")
        self._kinds.update(kinds)
        self._statements += statements
        self.log.append(f"MISTAKE {'; '.join(statements)}")

    def _write(self):
        before, theirs = self._state(), self._state(self._stock)
        statement = self._made.write({one.name: [key for name, key in before if name == one.name] for one in self._tables})
        if not _attempt(self._ours, statement) or not (changed := _differing(before, after := self._state())):
            return
        self.log.append(statement)
        _attempt(self._stock, statement)
        oracle = self._state(self._stock)
        self._without_oracle |= changed ^ _differing(theirs, oracle)
        self._created |= changed - before.keys()
        self._updated |= changed & before.keys() & after.keys()
        for key in changed:
            old, new = before.get(key, [{}])[0], after.get(key, [{}])[0]
            self._written[key] |= {number: value for number, value in new.items() if old.get(number, 0) != value}

    def _migrate(self):
        if _attempt(self._ours, statement := self._made.migration()):
            self.log.append(statement)
            self._has_migrated = True
            _attempt(self._stock, statement)  # the rows without the mistakes may forbid a constraint

    @contextmanager
    def _counting_hits(self, is_on):
        """Meanwhile the application adds to a column that no mistake writes, and no addition may be lost."""
        both = self._state().keys() & self._state(self._stock).keys()
        keys = sorted(key for key in both if next(one for one in self._tables if one.name == key[0]).kind != "keyless")
        hits, stop, choose = Counter(), threading.Event(), random.Random(0)

        def work():
            with self._project.connect(database=self._database) as session:
                session.execute("set search_path = public; set default_transaction_read_only = off")
                session.execute("set default_transaction_isolation = 'read committed'")
                while not stop.wait(0.005):
                    table, key = choose.choice(keys)
                    try:
                        hits[table, key] += session.execute(f"update {table} set hits = hits + 1 where id = {key}").rowcount
                    except (errors.CheckViolation, errors.ForeignKeyViolation, errors.DeadlockDetected):
                        continue  # old rows need not satisfy a constraint that was added as NOT VALID

        with ThreadPoolExecutor(1) as application:
            working = application.submit(work if is_on and keys else stop.wait)
            try:
                yield hits
            finally:
                stop.set()
            working.result()
        for (table, key), count in (+hits).items():
            assert self._ours.execute(f"select sum(hits) from {table} where id = {key}").fetchone() == (count,), (table, key)

    def play(self, mode, most_mistakes):
        """Returns the numbers of undone and of skipped rows."""
        choose = self._choose
        for session in (self._ours, self._stock):
            for statement in self._made.schema():
                session.execute(statement)
        self.log += self._made.schema()[1:]
        since, busy = position(self._project), choose.choice([0, 2, 6])
        for _ in range(choose.randint(1, most_mistakes)):
            self._mistake()
            for _ in range(busy):
                self._write()
        for _ in range(choose.choice([0, 0, 1, 1, 2])):
            self._migrate()
        listed = ask(self._project, "transactions", since=since, database_name=self._database)["transactions"]
        first, *others = (one["id"] for one in listed if one["xid"] in self._xids)
        body = MODES[mode] | {"transaction_id": first, "database_name": self._database, "skip_conflicts": True, "limit": 1000}
        body |= {"transaction_ids": others} if others else {}
        for name, value in (ODD_SETTINGS | choose.choice([{}, {"search_path": "public"}])).items():
            self._ours.execute(f"alter database {self._database} set {name} = '{value}'")
        before, archived = self._state(), self._archived()
        (counter,) = self._ours.execute("select setval('counter', %s, false)", [choose.choice([2, 9000])]).fetchone()
        # The file lists its conflicts before it runs, so there the writes must not make new ones.
        with self._counting_hits(busy and (mode != "file" or self._kinds <= {"update", "erase"})) as hits:
            report = ask(self._project, "undo", **body)
            if isinstance(report, str) and "--confirm" in report:
                assert self._state() == before and (self._has_migrated or "truncate" in self._kinds), report
                if any(re.match("alter table .*( using | add copied )", line) for line in self.log):
                    return 0, 0  # the old values cannot give the oracle's rows
                report = ask(self._project, "undo", **body, confirm=True)
            assert not isinstance(report, str), report
            if mode == "file":
                login = self._project.conninfo(database=self._database)
                done = subprocess.run(
                    ["psql", "-Xq", "-vON_ERROR_STOP=1", login], input=report["sql"].encode(), capture_output=True
                )
                assert done.returncode == 0, done.stderr.decode(errors="replace")
        self._judge(report, before, is_quiet=not (self._written or self._has_migrated or +hits))
        least = max(counter, 501) if "truncate" in self._kinds else counter
        assert self._ours.execute("select nextval('counter')").fetchone()[0] >= least, "the sequence repeats a number"
        if len(self._statements) == 1:  # after another mistake, a copy is no longer exact
            assert not (lost := archived - self._archived() - self._state().keys()), f"{lost} are in neither table"
        return len(_differing(before, self._state())), report["conflict_count"]

    def _check_parents(self, now, before):
        """No row returns as the child of a row that the application has made since, with the key of the real parent."""
        for table in (one for one in self._tables if one.parent):
            for key in (key for key in now.keys() - before.keys() if key[0] == table.name):
                parent = now[key][0][_PARENT]
                assert parent == "NULL" or (table.parent, int(parent.strip("'"))) not in self._created, f"a stranger has {key}"

    def _judge(self, report, before, *, is_quiet):
        now, oracle, listed = self._state(), self._state(self._stock), set()
        assert not [note for note in report["notes"] if "not undone" in note], report["notes"]
        for one in report["conflicts"]:
            table = one["table"].removeprefix("public.").partition("_")[0]
            keys = {(table, int(row["id"])) for row in one["row"].values() if row}
            listed |= keys
            if "changed or deleted" in one["reason"] and self._kinds <= {"update", "erase", "adopt"}:
                (key,) = keys
                assert key not in before or len(self._written[key]) >= len({*one.get("columns", "any")} - {"stamp"}), one
                assert key not in before or self._written[key], one
        if is_quiet and report["conflicts"]:
            assert any(limit in one["reason"] for one in report["conflicts"] for limit in _LIMITS), report["conflicts"]
        if self._kinds <= {"delete", "truncate"} and len(self._xids) == 1 and not self._has_migrated:
            self._check_parents(now, before)
        if self._kinds == {"swap"} and len(self._statements) == 1 and not self._has_migrated:
            table = self._statements[0].split()[1]
            # The application has meant the row that had this key after the mistake, which the oracle cannot know.
            for key in (key for key in self._updated if key[0] == table and key[1] <= ROWS and key in before):
                assert now.get(key) == before[key], f"the later write to {key} is in another row now"
        for key in sorted(now.keys() | oracle.keys() | before.keys()):
            if key in listed:
                assert now.get(key) == before.get(key), f"the conflicting row {key} has changed"
            elif key in self._without_oracle:
                for number, value in self._written[key].items() if key in before and key in now else ():
                    is_generated = number > 9
                    assert is_generated or now[key][0].get(number, value) == value, f"a later write to {key} is lost"
                assert key in now or key not in before or not self._written[key], f"the row {key} is lost"
            else:
                assert now.get(key) == oracle.get(key), f"{key} is {now.get(key)}, and without the mistakes {oracle.get(key)}"


def compare(project, stock_uri, seed, rounds, modes=tuple(MODES), most_mistakes=3):
    """Returns the sums of what ``Round.play`` returns."""
    totals = Counter()
    with project.connect() as our_admin, psycopg.connect(stock_uri, autocommit=True) as stock_admin:
        for number in rounds:
            database, mode = f"round_{number}", modes[number % len(modes)]
            for admin in (our_admin, stock_admin):
                admin.execute(f"create database {database}")
            theirs = make_conninfo(stock_uri, dbname=database)
            with project.connect(database=database) as ours, psycopg.connect(theirs, autocommit=True) as stock:
                for session in (ours, stock):
                    session.prepare_threshold = None
                    session.execute("set timezone = 'UTC'; set lc_monetary = 'C'")
                one = Round(project, database, ours, stock, random.Random(f"{seed} {number}"))
                try:
                    totals.update(dict(zip(("undone", "skipped"), one.play(mode, most_mistakes), strict=True)))
                except AssertionError as error:
                    error.add_note("\n".join([f"NEON_SEED={seed}, round {number}, by {mode}:", *one.log]))
                    raise
            for admin in (our_admin, stock_admin):
                admin.execute(f"drop database {database} with (force)")
    return totals


@contextmanager
def oracle(whole):
    stock = StockServer(whole.base / "oracle", whole.major)
    stock.initialise(fsync="off")
    stock.start()
    try:
        yield stock.uri
    finally:
        stock.destroy()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=200)
    parser.add_argument("--first", type=int, default=0)
    arguments = parser.parse_args()
    with running_whole("undo-random") as whole, oracle(whole) as stock:
        rounds = range(arguments.first, arguments.first + arguments.rounds)
        print(dict(compare(ApiProject(whole), stock, seeds.current(), rounds)))


if __name__ == "__main__":
    main()
