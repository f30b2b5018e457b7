"""Each extension's own tests give stock Postgres's results, and its data survives without the compute."""

import asyncio
import re
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from neon_services.ground.ids import TimelineId
from neon_services.local import services
from neon_services.local.processes import USER, make_directory
from neon_services.protocols.extensions import SUPPORTED, packages, preloaded
from tests.oracles.extensions import suites
from tests.oracles.extensions.samples import SAMPLES
from tests.oracles.history.proof import prove
from tests.oracles.suites.outcomes import allowed, differences
from tests.oracles.suites.servers import of_compute, stock_server
from tests.oracles.suites.sources import STORE
from tests.support.cluster import PASSWORD, temporary_cluster, wait_until
from tests.support.debian_sources import source_of

pytestmark = pytest.mark.long

_LSNS = 3  # at which the pages are compared, besides the last
_DATABASES = "select datname from pg_database where datallowconn and datname <> 'template1'"


@pytest.fixture(scope="module")
def cluster():
    with temporary_cluster("neon-extensions-") as running:
        yield running


class Branch:
    """A timeline with the settings of one extension."""

    def __init__(self, cluster, name, ancestor, lsn=None):
        self.cluster, self.timeline = cluster, TimelineId.generate()
        self.settings = {"shared_preload_libraries": ",".join(preloaded([name])), "neon.verify_interval": "1ms"}
        self.settings |= suites.SETTINGS.get(name, {})
        cluster.create_timeline(self.timeline, ancestor=ancestor, lsn=lsn)

    def start(self, mode="Primary"):
        compute = self.cluster.make_compute(f"{mode}{str(self.timeline)[:8]}", self.timeline)
        storage = self.cluster.storage_of(self.timeline) | {"mode": mode}
        services.write_compute_config(self.cluster.base, compute.name, storage, PASSWORD, self.settings)
        compute.start()
        return compute


def psql(server, database, *statements):
    done = server.run("psql", "-XAtq", "-vON_ERROR_STOP=1", database, *(f"-c{each}" for each in statements))
    assert done.returncode == 0, done.stdout
    return done.stdout.splitlines()


def run_on_both(name, cluster, compute):
    """The outcomes on a stock server and on the compute. The results stay in build/suites."""
    # Some tests log in as roles of their own, without a password.
    (compute.pgdata / "pg_hba.conf").write_text("local all all trust\nlocal replication all trust\nhost all all all trust\n")
    compute.query("select pg_reload_conf()")

    def run(side, server):
        source = cluster.base / f"{name}-{side}"
        subprocess.run(["cp", "-a", source_of(*packages([name], cluster.major))[1], source], check=True)
        subprocess.run(["chown", "-R", f"{USER}:", source], check=True)
        outcomes = suites.run(name, replace(server, login={"LANG": "C.UTF-8"}), source)
        make_directory(results := STORE / "results-extensions")
        for test, outcome in outcomes.items():
            if not outcome.passed:
                (results / f"{name}-{test}-{side}.out").write_text(outcome.output)
        shutil.rmtree(source)
        return outcomes

    ((libraries,),) = compute.query("select regexp_replace(current_setting('shared_preload_libraries'), '^[^,]*,?', '')")
    stock = stock_server(cluster.base / f"stock-{name}", cluster.major, compute.connstr, None, preload=libraries)
    with stock as server, ThreadPoolExecutor() as threads:
        return list(threads.map(run, ("stock", "compute"), (server, of_compute(compute))))


def contents(name, compute):
    """Without what a crash of stock Postgres also loses."""
    server, options = of_compute(compute), ("--no-unlogged-table-data", "--exclude-table-data=*_seq")
    dumps = {database: server.dump(database, *options).splitlines() for (database,) in compute.query(_DATABASES)}
    found = {database: [line for line in lines if "pg_catalog.setval(" not in line] for database, lines in dumps.items()}
    return found | {"the sample": psql(server, "postgres", "set enable_seqscan = off", SAMPLES[name].query)}


@pytest.mark.parametrize("name", SUPPORTED)
def test_extension(cluster, name):
    branch = Branch(cluster, name, cluster.timeline)
    try:
        primary = branch.start()
        primary.query("checkpoint")
        replica = branch.start("Replica")
        stock, ours = run_on_both(name, cluster, primary)
        on_stock, passed = (sum(outcome.passed for outcome in side.values()) for side in (stock, ours))
        print(f"{name}: {passed} of {len(ours)} pass, and {on_stock} on stock Postgres")
        assert sorted(differences(stock, ours)) == sorted(allowed(name, cluster.major)), "see build/suites/results-extensions"
        assert passed > len(ours) / 2, "two servers that fail everything alike prove nothing"

        psql(of_compute(primary), "postgres", f"create extension if not exists {name}", SAMPLES[name].setup)
        wanted = contents(name, primary)
        assert wanted["the sample"] == [SAMPLES[name].answer]
        ((end,),) = primary.query("select pg_current_wal_flush_lsn()")
        wait_until(lambda: replica.query(f"select pg_last_wal_replay_lsn() >= '{end}'")[0][0], "the replica", 300)
        assert contents(name, replica) == wanted, "on a replica"
        # A branch pauses the jobs of pg_cron.
        paused = [re.sub(r"\tt\t(\w*|\\N)$", r"\tf\t\1", line) for line in wanted["postgres"]] if name == "pg_cron" else None
        on_branch = contents(name, Branch(cluster, name, branch.timeline, end).start())
        assert on_branch == wanted | {"postgres": paused or wanted["postgres"]}, "on a branch"

        proof = asyncio.run(prove(cluster, primary, lsns=_LSNS, seed=0, with_last=True))
        asyncio.run(proof.compare_with_stock())
        assert "differs on the pageserver" not in primary.process.log.read_text(errors="replace")
        primary.kill_everything()
        primary.wipe()
        assert contents(name, branch.start()) == wanted, "after a kill"
    finally:
        cluster.kill_computes()
