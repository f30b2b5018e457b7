"""Age a page store with tiny layers and seconds of history, under branches, restores, eviction and kills. Needs root.

Cold branches must have the writer's rows and pass pg_amcheck, at once and after later compactions. The run fails if the
product's own verification finds a difference, or if a path of the store was not reached.
"""

import argparse
import itertools
import random
import re
import shutil
import sys
import time
from collections import Counter
from urllib.error import HTTPError

from neon_services.compute.datadir.block_map import MAP_FILE, read_cache_state
from neon_services.ground.ids import TimelineId
from neon_services.ground.lsn import parse_lsn
from tests.harness import profile, seeds
from tests.oracles.aging import paths
from tests.oracles.aging.tables import Tables
from tests.support.cluster import REPOSITORY, http, temporary_cluster, wait_until

_STORE = {"checkpoint_distance": 256 << 10, "compaction_target_size": 256 << 10, "compaction_fanout": 2}
_STORE |= {"compaction_threshold": 2, "compaction_period": "1s", "gc_period": "2s", "gc_horizon": 0, "pitr_interval": "3s"}
_STORE |= {"lsn_lease_length": "25s", "eviction_policy": {"kind": "LayerAccessThreshold", "period": "1s", "threshold": "2s"}}
#: A compute lives for seconds here, so autovacuum has to wake more often than once a minute.
_COMPUTE = {"neon.cache_limit": "12MB", "shared_buffers": "2MB", "neon.verify_interval": "5ms", "autovacuum_naptime": "5s"}
_CHANGES = ("grow", "grow", "update", "update", "update", "hammer", "shrink", "rewrite", "recreate")
_BRANCHES_KEPT = 2
_EXTRA_ROUNDS = 6  # which paths a round reaches depends on the timing of compaction


class Run:
    def __init__(self, cluster, rng):
        self.cluster, self.rng, self.tables, self.counts = cluster, rng, Tables(), Counter()
        self.branches = []  # each with its parent and its rows
        self.abandoned = set()  # by restores, and still needed by branches
        self.attach()
        self.writer = self.start(cluster.timeline)
        self.writer.query("create extension amcheck")
        for name in ("idle", "idle", "idle", "a", "b", "c"):
            self.change("grow", name)

    def ask(self, method, timeline, path=""):
        return self.cluster.ask_pageserver(method, f"/v1/tenant/{self.cluster.tenant}/timeline/{timeline}{path}")

    def attach(self, **changes):
        wanted = {"mode": "AttachedSingle", "generation": self.cluster.generation, "tenant_conf": _STORE | changes}
        self.cluster.ask_pageserver("PUT", f"/v1/tenant/{self.cluster.tenant}/location_config", wanted)

    def start(self, timeline):
        compute = self.cluster.make_compute(f"compute{len(self.cluster.computes)}", timeline, **_COMPUTE)
        compute.start(300)
        return compute

    def kill(self, compute):
        cache = read_cache_state(compute.pgdata / MAP_FILE)
        assert not cache.difference, cache.difference
        self.counts.update(
            {"page evicted by a compute": cache.evicted_pages, "page verified by a compute": cache.verified_pages}
        )
        compute.kill_everything()
        compute.wipe()

    def change(self, kind, name):
        with self.writer.connect() as session:
            for statement in getattr(self.tables, kind)(self.rng, name):
                session.execute(statement)

    def write(self):
        for kind in self.rng.sample(_CHANGES, len(_CHANGES)):
            self.change(kind, self.rng.choice("abc"))
            self.evict(self.writer.timeline)

    def evict(self, timeline):
        """The policy alone spares the layers that are being read."""
        names = [
            layer["layer_file_name"] for layer in self.ask("GET", timeline, "/layer")["historic_layers"] if not layer["remote"]
        ]
        for name in self.rng.sample(names, min(len(names), 10)):
            try:
                self.ask("DELETE", timeline, f"/layer/{name}")
            except HTTPError as error:  # compaction has replaced it, or needs it
                assert error.code in (304, 400), error

    def branch(self):
        """With a transaction of its own, whose commit flushes all earlier WAL."""
        timeline, parent = TimelineId.generate(), self.writer.timeline
        self.change("update", "a")
        ((lsn,),) = self.writer.query("select pg_current_wal_flush_lsn()")
        wait_until(lambda: self.lsn("last_record_lsn") >= parse_lsn(lsn), "the ingest", 600)
        self.cluster.create_timeline(timeline, ancestor=parent)
        return timeline, parent, Tables(self.tables.rows)

    def lsn(self, name):
        return parse_lsn(self.ask("GET", self.writer.timeline)[name])

    def check(self, timeline, tables, when):
        compute = self.start(timeline)
        tables.compare(compute)
        compute.amcheck()
        self.kill(compute)
        self.counts[f"cold branch checked {when}"] += 1

    def delete(self, timeline):
        self.ask("DELETE", timeline)
        http("DELETE", f"{self.cluster.safekeepers[0].url}/v1/tenant/{self.cluster.tenant}/timeline/{timeline}")
        wait_until(lambda: f"{timeline} is deleted" in self.cluster.pageserver.log.read_text(), "the deletion", 300)

    def kill_pageserver(self, *, with_disk):
        self.counts.update(paths.of_process(self.cluster))
        self.cluster.pageserver.kill()
        if with_disk:
            shutil.rmtree(self.cluster.pageserver.directory / "tenants")
            self.cluster.generation += 1
        self.cluster.pageserver.start()
        self.cluster.wait_services()
        self.attach()
        self.counts["pageserver killed"] += 1

    def lie_idle(self):
        """The cutoff passes the last writes before compaction gets to them."""
        self.attach(compaction_period="0s")
        self.change("update", "idle")
        self.change("recreate", "c")
        self.ask("PUT", self.writer.timeline, "/checkpoint")
        flushed = self.lsn("disk_consistent_lsn")

        def has_passed():
            self.writer.query("create table tick (); drop table tick")  # history ages by the times of commits
            return self.lsn("applied_gc_cutoff_lsn") >= flushed

        wait_until(has_passed, "the cutoff to pass the last writes", 600, interval=1)
        self.attach()
        self.ask("PUT", self.writer.timeline, "/compact")

    def restore(self):
        """The writer goes on from an earlier moment, first through its ancestor and then without it."""
        timeline, parent, tables = self.branch()
        self.change("shrink", "idle")
        self.kill(self.writer)
        self.writer, self.tables = self.start(timeline), tables
        self.write()
        self.ask("PUT", timeline, "/detach_ancestor")
        self.abandoned.add(parent)

    def round(self, number):
        self.write()
        self.kill_pageserver(with_disk=number % 2 == 1)
        self.branches.append(self.branch())
        self.check(self.branches[-1][0], self.tables, "at once")
        if number % 3 == 1:
            self.restore()
        self.lie_idle()
        self.retire_branches(_BRANCHES_KEPT)

    def retire_branches(self, kept):
        while len(self.branches) > kept:
            timeline, _, tables = self.branches.pop(self.rng.randrange(len(self.branches) - kept + bool(kept)))
            self.check(timeline, tables, "after later compactions")
            self.delete(timeline)
        for timeline in self.abandoned - {parent for _, parent, _ in self.branches}:
            self.abandoned.remove(timeline)
            self.delete(timeline)

    def reached(self):
        log = self.cluster.pageserver.log.read_text()
        assert not (failures := re.findall(r".*(?:failed verification|maintenance of .* failed|Traceback).*", log)), failures
        return {**self.counts, **paths.of_log(log)}


def age(cluster, rounds, seconds):
    run, began = Run(cluster, random.Random(seeds.current())), time.monotonic()
    for number in itertools.count():
        is_complete = all(run.reached().values()) or number >= rounds + _EXTRA_ROUNDS
        if number >= rounds and time.monotonic() >= began + seconds and is_complete:
            break
        run.round(number)
        print(f"round {number + 1} ended after {time.monotonic() - began:.0f} s", flush=True)
    run.retire_branches(0)
    run.kill(run.writer)
    run.check(run.writer.timeline, run.tables, "after later compactions")
    return run.reached()


def main():
    parser = argparse.ArgumentParser("python -m tests.oracles.aging", description=__doc__)
    parser.add_argument("--rounds", type=int, default=2, help="at least so many")
    parser.add_argument("--minutes", type=float, default=0, help="at least so long")
    arguments, logs = parser.parse_args(), REPOSITORY / "build/aging"
    profile.enter("tests.oracles.aging", sys.argv[1:])
    print(f"NEON_SEED={seeds.current()}; the logs will be in {logs}", flush=True)
    with temporary_cluster("neon-aging-", safekeepers=1) as cluster:
        cluster.patience_s = 900
        try:
            counts = age(cluster, arguments.rounds, 60 * arguments.minutes)
        finally:
            shutil.rmtree(logs, ignore_errors=True)
            logs.mkdir()
            for log in cluster.base.glob("*.log"):
                shutil.copy(log, logs)
    print(*(f"{count:9,}  {name}{'' if count else ': NOT REACHED'}" for name, count in counts.items()), sep="\n")
    return 0 if all(counts.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
