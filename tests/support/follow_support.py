"""A stock Postgres as the source, and a project that follows it."""

import contextlib
import difflib
import itertools
import re
import shutil
import threading
import urllib.error
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime

import psycopg

from neon_services.local.certificates import Authority
from neon_services.local.processes import give_to_services, make_directory
from neon_services.protocols.follow import SOURCE_GRANT
from tests.harness.waiting import wait_until
from tests.support.api_support import OWNER, ApiProject, refusal_of
from tests.support.compute_fixture import Database, run

PASSWORD = "it's a \\ s€cret:"
AMCHECK = ("pg_amcheck", "--install-missing", "--heapallindexed", "--no-strict-names", "--exclude-schema=pg_*temp_*")
WRITABLE = "set default_transaction_read_only = off"
_PORTABLE = ("--no-publications", "--no-subscriptions", "--no-tablespaces")
_NUMBERS = itertools.count()
_HBA = "local all,replication all trust\nhostssl all,replication mover 127.0.0.1/32 scram-sha-256\n"


class Refusal(Exception):
    pass


def plain_dump(text):
    """Without what differs between any two runs."""
    return [line for line in text.splitlines() if not line.startswith(("\\restrict", "\\unrestrict"))]


def assert_same(ours, theirs):
    assert ours == theirs, "\n".join(itertools.islice(difflib.unified_diff(theirs, ours, "stock", "ours", n=1), 60))


@contextlib.contextmanager
def repeating(source, *statements, pause_s=0.003):
    """Each in a session of its own, until the block ends."""
    done = threading.Event()

    def repeat(statement):
        with source.connect("shop") as session:
            for _ in itertools.takewhile(lambda _: not done.wait(pause_s), range(100_000)):
                session.execute(statement)

    with ThreadPoolExecutor() as threads:
        running = [threads.submit(repeat, statement) for statement in statements]
        try:
            yield
        finally:
            done.set()
    for one in running:
        one.result()


class Source(Database):
    """It has no cloud_admin, and admits the role mover only with TLS and its password."""

    superuser = "postgres"

    def __init__(self, directory, major):
        super().__init__(directory / f"s{next(_NUMBERS)}", major=major)
        self.authority = directory / "ca-source.pem"

    def sql(self, *statements, database="shop"):
        """The rows of the last statement."""
        with self.connect(database) as session:
            for statement in statements:
                cursor = session.execute(statement)
            return cursor.fetchall() if cursor.description else []

    def clock(self):
        return self.sql("select clock_timestamp()")[0][0].isoformat()

    def slots(self):
        return [name for (name,) in self.sql("select slot_name from pg_replication_slots where slot_name !~ '^neon_snapshot'")]

    def wait_for(self, primary):
        ((lsn,),) = primary.sql("select pg_current_wal_flush_lsn()")
        wait_until(lambda: self.sql(f"select pg_last_wal_replay_lsn() >= '{lsn}'")[0][0], "the standby")

    def fence(self, database="shop"):
        self.sql(f"alter database {database} set default_transaction_read_only = on")

    def promote(self):
        assert self.sql("select pg_promote()") == [(True,)]


class Sources(contextlib.ExitStack):
    """Makes servers, and removes them at the end."""

    def __init__(self, base, major=None):
        super().__init__()
        self._major = major
        make_directory(directory := base / f"o{next(_NUMBERS)}")
        self.callback(shutil.rmtree, directory)
        self.directory, self._authority = directory, Authority(directory, "source")

    def _new(self):
        made = Source(self.directory, self._major)
        self.callback(made.kill)
        return made

    def primary(self, *initdb, **settings):
        made = self._new()
        made.initdb(*initdb)
        self._authority.install(made.pgdata, "127.0.0.1")
        for name in ("server.key", "server.crt"):
            give_to_services(made.pgdata / name)
            (made.pgdata / name).chmod(0o600)
        (made.pgdata / "pg_hba.conf").write_text(_HBA)
        place = {"listen_addresses": "127.0.0.1", "ssl": "on"}
        made.configure(**place | {"fsync": "off", "shared_buffers": "32MB", "dynamic_shared_memory_type": "mmap"} | settings)
        made.start()
        roles = (f"create role mover login replication password $${PASSWORD}$$", f"alter role postgres password $${PASSWORD}$$")
        made.sql(*roles, "create database shop", database="postgres")
        made.sql(SOURCE_GRANT.replace("ROLE", "mover"))
        made.sql("create table orders (id serial primary key, note text)", "insert into orders (note) values ('first')")
        return made

    def managed(self, *statements, **settings):
        """For logical replication: mover is a member of app, which owns the database and runs the statements."""
        made = self.primary(wal_level="logical", **settings)
        made.sql(SOURCE_GRANT.replace("GRANT", "REVOKE").replace("TO ROLE", "FROM mover"))  # no customer can grant these
        made.sql("create role app", "create role reader login", "grant app to mover", "alter database shop owner to app")
        made.sql("alter table orders owner to app", "set role app", *statements)
        return made

    def copy(self, of, *options, **settings):
        """Not started."""
        made = self._new()
        of.program("pg_basebackup", "-D", made.pgdata, "-N", "--checkpoint=fast", "--no-manifest", *options)
        made.configure(port=made.port, **settings)
        return made

    def standby(self, of, **settings):
        made = self.copy(of, "-R", wal_retrieve_retry_interval="200ms", **settings)
        made.start()
        return made


def login_of(*servers, **more):
    addresses = {"host": ",".join("127.0.0.1" for _ in servers), "port": ",".join(str(server.port) for server in servers)}
    tls = {"sslmode": "verify-full", "sslrootcert": servers[0].authority.read_text()}
    return addresses | tls | {"user": "mover", "password": PASSWORD, "dbname": "shop"} | more


class Follows(ApiProject):
    """Its sessions are those of the source's superuser, unless it is logical."""

    role = "postgres"

    @classmethod
    def begin(cls, whole, *servers, login=(), **wish):
        body = {"name": f"follows-{next(_NUMBERS)}", "source": login_of(*servers, **dict(login)), **wish}
        if wish.get("method") != "logical":
            body["accept"] = {"allow_login": [cls.role], **wish.get("accept", {})}
        try:
            made = whole.control.call("POST", "/projects/follow", body)
        except urllib.error.HTTPError as error:
            raise Refusal(*refusal_of(error)) from None
        project = cls.existing(whole, made["project"]["id"])
        project.warnings, project.role = made["warnings"], OWNER if wish.get("method") == "logical" else cls.role
        return project

    def status(self):
        return self.api("GET", f"{self.path}/follow")["follow"]

    def wait_for(self, state="following", message="", timeout=90):
        def has_it():
            self.last = found = self.status()
            is_told = message in found["message"] if message else not found["message"]
            return found["state"] == state and is_told and (state != "following" or "copied_at" in found)

        try:
            wait_until(has_it, f"the state {state} with {message!r}", timeout, interval=0.2)
        except AssertionError as error:
            raise AssertionError(f"{error}: {self.last}\n{self.logs()}") from None
        return self

    def logs(self):
        names = (f"follow-{self.whole.branch_of(self.path, self.main)[0][:16]}", self.endpoint()["id"])
        paths = [path for name in names for path in self.whole.base.glob(f"**/compute_agent/{name}.log")]
        return "\n".join(path.read_text(errors="replace")[-3000:] for path in paths)

    def wait_first_time(self, source):
        """Times are refused before it."""
        first = datetime.fromisoformat(self.status()["copied_at"])
        wait_until(lambda: datetime.fromisoformat(source.clock()) > first, "the first time that can be branched")

    def password(self, role=OWNER, branch=None):
        return PASSWORD if role == "postgres" and branch in (None, self.main) else super().password(role, branch)

    def sql(self, *statements, role=None, branch=None, database="shop"):
        return super().sql(*statements, role=role or self.role, branch=branch, database=database)

    def branch(self, **wish):
        return self.make_branch(f"b{next(_NUMBERS)}", **wish)

    @contextlib.contextmanager
    def short_branch(self, **wish):
        yield (branch := self.branch(**wish))
        self.api("DELETE", f"{self.of(branch)}?hard_delete=true")

    def notes(self, **wish):
        """Of a new branch."""
        with self.short_branch(**wish) as branch:
            return [note for (note,) in self.sql("select note from orders order by id", branch=branch)]

    def program(self, server, name, branch, *arguments, database="shop", statuses=(0,)):
        """A client program of the server's installation."""
        conninfo = self.conninfo(self.role, branch, database)
        done = run(
            server.bin / name, *arguments, psycopg.conninfo.make_conninfo(conninfo, options=""), check=False, timeout=900
        )
        assert done.returncode in statuses and (done.stdout or not done.returncode), done.stderr
        return done.stdout

    def assert_equals(self, source, *databases):
        """A new branch has the data of the source, where nothing is being written. Recovery moves sequences ahead."""
        options = ("--no-unlogged-table-data", "--no-subscriptions")
        with self.short_branch() as branch:
            for database in databases or ("shop",):
                ours = self.program(source, "pg_dump", branch, *options, database=database)
                theirs = source.program("pg_dump", *options, database).stdout
                ours, theirs = ([line for line in plain_dump(text) if ".setval(" not in line] for text in (ours, theirs))
                assert_same(ours, theirs)
                assert self.check(source, branch, database) == ""

    def check(self, server, branch, database="shop"):
        """The complaints of pg_amcheck."""
        return self.program(server, AMCHECK[0], branch, *AMCHECK[1:], database=database, statuses=(0, 2))

    def compare(self, **wish):
        """The result of a comparison of rows."""
        self.api("POST", f"{self.path}/follow/verify", wish)
        return wait_until(
            lambda: (found := self.status()["comparison"])["state"] != "running" and found, "its end", 900, interval=0.2
        )

    def drift(self):
        """What a check of the cutover refuses."""
        status, message = self.refused("POST", f"{self.path}/cutover", {"dry_run": True})
        assert status == 422, message
        return message

    def cut_over(self, **wish):
        def attempt():
            try:
                return self.api("POST", f"{self.path}/cutover", wish)
            except urllib.error.HTTPError as error:
                status, self.obstacle = refusal_of(error)
                assert status == 423, self.obstacle
                return None

        try:
            return wait_until(attempt, "the cutover")
        except AssertionError as error:
            raise AssertionError(f"{error}: {self.obstacle}\n{self.logs()}") from None

    def timeline(self):
        return self.whole.branch_of(self.path, self.main)[1]

    def settle(self, timeout=150):
        """Wait until a logical follower has the source's schema and commits, which may take a fresh copy."""

        def has_them():
            try:
                self.last = self.api("POST", f"{self.path}/cutover", {"dry_run": True})["warnings"]
            except urllib.error.HTTPError as error:
                self.last = refusal_of(error)[1]
                return False
            return not any("follower" in warning or "have yet to be applied" in warning for warning in self.last)

        try:
            wait_until(has_them, "the follower", timeout, interval=0.5)
        except AssertionError as error:
            raise AssertionError(f"{error}: {self.last}\n{self.logs()}") from None
        return self

    @contextlib.contextmanager
    def copied_again(self):
        """The block must lead to a fresh copy, for which this waits."""
        before = self.timeline()
        yield
        wait_until(lambda: self.timeline() != before, "the follower to notice")
        self.settle()

    def assert_equals_restored(self, source, branch=None, database="shop"):
        """A logical follower against the source. A line may also be as stock Postgres respells it in a restore. Our dump."""
        options = (*_PORTABLE, *["--no-unlogged-table-data"] * (branch is not None))
        source.program("pg_dump", *options, "-f", script := source.pgdata.parent / "dump", database)
        source.sql("drop database if exists restored", "create database restored template template0", database="postgres")
        source.program("psql", "-Xq", "--set=ON_ERROR_STOP=1", "-f", script, "restored")
        ours = self.program(source, "pg_dump", branch, *options, database=database)
        dumps = ours, script.read_text(), source.program("pg_dump", *options, "restored").stdout
        here, there, restored = map(_by_object, dumps)
        expected = {name: (there if here.get(name) == there.get(name) else restored).get(name, []) for name in there | restored}
        for name in here.keys() & there.keys() & restored.keys():
            if len(here[name]) == len(there[name]) and not Counter(here[name]) - (
                Counter(there[name]) | Counter(restored[name])
            ):
                expected[name] = here[name]
        assert_same(*([f"{name}: {line}" for name in sorted(found) for line in found[name]] for found in (here, expected)))
        return ours

    def become_superuser(self):
        self.add_role("root", superuser=True)
        self.role = "root"


def _by_object(dump):
    """Sorted lines, without the owner's name in the comments, which for the catalog is cloud_admin here."""
    found = {}
    for header, *lines in map(plain_dump, re.split(r"\n-- (?:Data for )?Name: ", dump)):
        found.setdefault(header.partition("; Owner")[0], []).extend(line for line in lines if line.strip("-"))
    return {name: sorted(lines) for name, lines in found.items() if lines}
