"""The clients of one endpoint: those of the history check, and others that only commit and keep time.

There is one of the latter at each proxy, and one at the floating address.
"""

import itertools
import random
import threading
import time
from types import SimpleNamespace

import psycopg

from tests.partitions.cluster import FLOATING
from tests.support.control_plane_support import Project
from tests.support.histories import Clients

_PAUSE_S = 0.2
# Without keepalives, a session that waits for an answer never learns that its proxy has lost power.
_OPTIONS = {"autocommit": True, "connect_timeout": 30, "keepalives_idle": 5, "keepalives_interval": 2, "keepalives_count": 30}

ADDRESS = SimpleNamespace(name="the floating address", ip=FLOATING.ip)


class _Paced(psycopg.Connection):
    """Leaves the processors to the cluster."""

    def execute(self, query, *arguments, **options):
        time.sleep(_PAUSE_S / 4)
        return super().execute(query, *arguments, **options)


class Committer(threading.Thread):
    def __init__(self, uri, proxy, ending):
        super().__init__(daemon=True)
        self._uri, self.proxy, self._ending = uri, proxy, ending
        self.commits, self.lost_sessions, self.error = [], [], ""

    def run(self):
        while not self._ending.wait(_PAUSE_S):
            session = None
            try:
                with psycopg.connect(self._uri, hostaddr=self.proxy.ip, **_OPTIONS) as session:
                    while not self._ending.wait(_PAUSE_S):
                        session.execute("insert into commits values (%s, %s)", (self.proxy.name, len(self.commits)))
                        self.commits.append(time.monotonic())
            except psycopg.Error as error:
                self.error = " ".join(str(error).split())
                self.lost_sessions += [] if session is None else [time.monotonic()]

    def pauses(self, begin, end):
        """When each began and ended."""
        return list(itertools.pairwise([begin, *(at for at in list(self.commits) if begin < at < end), end]))


class Database:
    """A project whose endpoint never suspends."""

    def __init__(self, cluster, name, *, standby, seed):
        project, self._ending, rng = Project(cluster, name), threading.Event(), random.Random(seed)
        self.name, self.project_id, self.endpoint_id = name, project.path.rpartition("/")[2], project.endpoint()["id"]
        self.endpoint, self.has_standby = project.endpoint, standby
        wish = {"endpoint": {"suspend_timeout_seconds": -1, "standby": standby}}
        project.api("PATCH", f"{project.path}/endpoints/{self.endpoint_id}", wish)
        self._uri = uri = project.uri().removesuffix("&hostaddr=127.0.0.1")
        self._first = cluster.hosts[0].ip
        self._query("create table commits (proxy text, number int)")
        # or a transaction whose proxy is cut off would keep its locks until the repair
        self._query("alter database neondb set idle_in_transaction_session_timeout = '10s'")
        self.committers = [Committer(uri, host, self._ending) for host in (*cluster.hosts, ADDRESS)]
        self.history = Clients(
            lambda: _Paced.connect(uri, hostaddr=rng.choice(cluster.hosts).ip, **_OPTIONS), seed, bankers=1, appenders=2
        )
        self.history.prepare()
        for client in (self.history, *self.committers):
            client.start()

    def _query(self, sql):
        with psycopg.connect(self._uri, hostaddr=self._first, **_OPTIONS) as session:
            cursor = session.execute(sql)
            return cursor.fetchall() if cursor.description else []

    def write_wal(self, megabytes):
        """In small records, which are the slowest to ingest."""
        self._query("create table if not exists bulk (number int, filler text)")
        ((start,),) = self._query("select pg_current_wal_lsn()")
        while self._query(f"select pg_current_wal_lsn() - '{start}' < {megabytes << 20}")[0][0]:
            self._query("insert into bulk select i, md5(i::text) from generate_series(1, 50000) i")

    def verdict(self):
        """Ends the clients. What is impossible about their history."""
        self._ending.set()
        self.history.stop()
        for one in self.committers:
            one.join(90)
        stored = set(self._query("table commits"))
        lost = {(one.proxy.name, number) for one in self.committers for number in range(len(one.commits))} - stored
        return self.history.verdict() + [f"commit {one} was acknowledged and is lost" for one in sorted(lost)]
