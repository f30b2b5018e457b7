"""Things really break, and the cluster's own Prometheus fires each alert; while all is well it fires none.

It is less patient than on servers: tests/unit/ansible/test_alerts.py looks at how long each alert waits.
"""

import contextlib
import json
import re
import time
from collections.abc import Callable, Iterator

from tests.harness.credentials import Authority
from tests.harness.waiting import wait_until
from tests.stories.cluster import REPOSITORY, Cluster, Failed, Log, say
from tests.stories.endpoint import pooled, primary
from tests.stories.layouts import MORE_PACKAGES, SERVERS, TWO_PROXIES
from tests.stories.steps import Steps
from tests.support.dashboards import blank_panels

_DISK = "/var/lib/neon"
_SCRAPE_S = 3
_ALERTS = set(re.findall(r"alert: (\w+)", (REPOSITORY / "roles/monitoring/files/alerts.yml").read_text()))
_OF_ENDPOINTS = {
    "EndpointBelowMinimum",
    "StandbyMissing",
    "FrequentFailovers",
    "PoolerFailed",
    "ReplicaBehind",
    "CollationVersionMismatch",
}
#: See backups.py for the first two. The others have only their unit tests.
_OF_BACKUPS = {"BackupStale", "BackupDrillFails", "MirrorLags", "SourceNotFollowed", "SourceHoldsWal"}
_OF_ACME = {"CertificateNotRenewed"}  #: see acme.py
#: The window is short, so that the failovers of an earlier step leave it.
_ONE_FAILOVER = "sed -i '/failovers_total/s/1h.*> 5/4m])) > 0/' /etc/prometheus/neon/alerts.yml; pkill -HUP -x prometheus"
_BROKEN_POOLER = r"printf '#!/bin/sh\necho 1.24\n[ $1 = --version ]\n' | install /dev/stdin /usr/sbin/pgbouncer"
_OLD_INDEX = """CREATE COLLATION old (provider = icu, locale = 'de', version = '1');
CREATE TABLE names (name text COLLATE old PRIMARY KEY)"""
HURRY = r"sed -Ei 's/for: [0-9]+m/for: 6s/; s/offset [0-9]+m/offset 20s/; s/\[1?5m\]/[2m]/' /etc/prometheus/neon/alerts.yml"
_KNOCK = 'for round in 1 2; do for client in $(seq 8); do timeout 5 psql "$(cat $0)" -c "" 2>/dev/null & done; wait; done'
_ASK = "import sys, urllib.request as r; print(r.urlopen('http://127.0.0.1:9090' + sys.argv[1]).read().decode())"


class Night:
    """Who breaks things, and sees what fires."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.seen: set[str] = set()

    def on(self, hosts: str, script: str) -> None:
        for host in hosts.split():
            self.cluster.lab("exec", host, "--", "sh", "-ec", script)

    def get(self, path: str):
        return json.loads(self.cluster.lab("exec", "watch", "--", "python3", "-c", _ASK, path))

    def expect_dashboards(self) -> None:
        if blank := blank_panels(self.get, may_be_empty=True):
            raise Failed(f"these panels of the Grafana dashboards have no data: {blank}")

    def expect_seen(self, alerts: set[str]) -> None:
        if missing := alerts - self.seen:
            raise Failed(f"nothing in this story makes {sorted(missing)} fire")

    def firing(self) -> dict[str, list[str]]:
        """The summaries, by alert."""
        alerts = self.get("/api/v1/alerts")["data"]["alerts"]
        found: dict[str, list[str]] = {}
        for alert in alerts:
            if alert["state"] == "firing":
                found.setdefault(alert["labels"]["alertname"], []).append(alert["annotations"]["summary"])
        return found

    def wait(self, enough: Callable[[set[str]], bool], what: str) -> None:
        deadline = time.monotonic() + 300
        while not enough(set(firing := self.firing())):
            if time.monotonic() > deadline:
                raise Failed(f"waited in vain for {what}; what fires is {firing}")
            time.sleep(_SCRAPE_S)

    @contextlib.contextmanager
    def causing(self, *alerts: str) -> Iterator[None]:
        """What the block does makes these fire, and they did not before."""
        self.wait(lambda firing: not firing & {*alerts}, f"silence of {alerts}")
        yield
        self.wait(lambda firing: firing >= {*alerts}, str(alerts))
        say("\n  ".join([f"{', '.join(alerts)} came; what fires:", *(f"{n}: {text}" for n, text in self.firing().items())]))
        self.seen |= {*alerts}


@contextlib.contextmanager
def deployed() -> Iterator[Night]:
    groups = TWO_PROXIES | {"monitoring": {"watch": {}}}
    groups["computes"] = {host: {"compute_agent_availability_zone": host} for host in groups["computes"]}
    with Cluster("alerts", groups) as cluster:
        night = Night(cluster)
        del cluster.variables["neon_projects"][0]["branches"][1:]
        cluster.variables |= {
            "monitoring_scrape_interval_s": _SCRAPE_S,
            "pageserver_settings": {"tenant_config": {"checkpoint_timeout": "10s"}},
            "compute_agent_compute_units": 0.5,
            # One failover fires an alert here, and on an overloaded machine a host can miss its probes for a few seconds.
            "control_plane_max_offline_interval_s": 30,
        }
        cluster.make_hosts("watch", *SERVERS, also=MORE_PACKAGES)
        night.on("three", f"mount --mkdir -t tmpfs -o size=1500M,mode=755 tmpfs {_DISK}")
        cluster.play_once("site.yml")
        night.on("two three", "sed -i /^Nice=/d /etc/systemd/system/recovery_drill.service && systemctl daemon-reload")
        night.on("watch", HURRY)
        cluster.play_once("playbooks/reboot.yml", "--limit", "watch")  # which reads them
        yield night


def break_storage(night: Night) -> None:
    with night.cluster.clients() as log:
        night.on("two three", "systemctl start recovery_drill")
        log.goes_on(1000, patience_s=400)
        expect_silence(night)
        night.expect_dashboards()
        neglect(night)
        lose_the_bucket(night, log)
        lose_services(night, log)
        spoil_disks(night, log)
        expect_silence(night)
    log.judge(night.cluster)
    night.expect_seen(_ALERTS - _OF_ENDPOINTS - _OF_BACKUPS - _OF_ACME - {"SafekeepersDiverged"})


def break_endpoints(night: Night) -> None:
    cluster = night.cluster
    night.on("watch", _ONE_FAILOVER)
    night.on("two three", _BROKEN_POOLER)
    with night.causing("PoolerFailed"):
        (connection := cluster.home / "pooled").write_text(pooled(cluster.connection.read_text()))
        cluster.ask("SELECT 1", connection)
    first = primary(cluster)
    (second,) = set(cluster.groups["computes"]) - {first}
    with night.causing("ReplicaBehind"):
        night.on(second, "pkill -STOP --full '^postgres: .*startup'")
        cluster.ask("CREATE TABLE unreplayed ()")
    night.on(second, "pkill -CONT --full '^postgres: .*startup'")
    with night.causing("FrequentFailovers", "StandbyMissing", "CollationVersionMismatch"):  # the next primary checks itself
        cluster.ask(_OLD_INDEX)
        cluster.lab("cut", first)
    if "REINDEX of public.names_pkey in " not in str(night.firing()):
        raise Failed("the alert does not name the index")
    cluster.lab("heal", first)
    endpoint = cluster.variables["neon_projects"][0]["branches"][0]["endpoint"]
    with night.causing("EndpointBelowMinimum"):
        endpoint["min_compute_units"] = 1
        cluster.play_once("site.yml", "--tags", "projects")
    endpoint["min_compute_units"] = 0.25
    cluster.play_once("site.yml", "--tags", "projects")
    night.wait(lambda firing: not firing & {"EndpointBelowMinimum", "StandbyMissing"}, "a whole endpoint")
    night.expect_seen(_OF_ENDPOINTS)


def expect_silence(night: Night) -> None:
    # DiskFills is about the machine's own disk, too, and about its trend over hours.
    night.wait(lambda firing: firing <= {"DiskFills"}, "silence, for all is well")


def neglect(night: Night) -> None:
    cluster, installed = night.cluster, "/etc/neon/endpoints-neon-proxy"
    Authority(cluster.home, days=10).install(cluster.home, "*.db.test")
    with night.causing("TokensNotAsked", "CertificateExpires"):
        night.on("two", "touch /etc/neon/tokens/keys.pem.open")
        for suffix in ("key", "crt"):
            with (cluster.home / f"server.{suffix}").open("rb") as content:
                copy = f"cp {installed}.{suffix} /root/good.{suffix} && cat > {installed}.{suffix}"
                cluster.lab("exec", "one", "--", "sh", "-c", copy, stdin=content)
    night.on("two", "rm /etc/neon/tokens/keys.pem.open")
    night.on("one", f"for suffix in key crt; do cat /root/good.$suffix > {installed}.$suffix; done")


def lose_the_bucket(night: Night, log: Log) -> None:
    with night.causing("WalNotInBucket", "LayersNotInBucket", "RecoveryDrillFails"):
        night.on("one", "systemctl stop object_store")
        night.on("two three", "systemctl start --no-block recovery_drill")
        log.goes_on(1000, patience_s=400)
    night.on("one", "systemctl start object_store")
    night.wait(lambda firing: "LayersNotInBucket" not in firing, "uploads")
    night.on("two three", "systemctl restart recovery_drill")


def lose_services(night: Night, log: Log) -> None:
    sleeper = night.cluster.home / "sleeper"  # only a control plane could say where it is
    sleeper.write_text(night.cluster.connection.read_text().replace("@ep-", "@ep-other-"))
    with log.outage(), night.causing("ClientsTurnedAway"):
        night.on("one", "systemctl stop control_plane")
        night.cluster.lab("run", "--", "sh", "-c", _KNOCK, str(sleeper))
    night.on("one", "systemctl start control_plane")
    with log.outage(), night.causing("PageserverBehind", "ServiceDown"):
        night.on("two three", "systemctl stop pageserver@*")
    night.on("two three", "systemctl start --all pageserver@*")
    log.goes_on()
    with log.outage(), night.causing("CommitsWait", "ClientsFail"):
        night.on("two three", "systemctl stop safekeeper@*")
    night.on("two three", "systemctl start --all safekeeper@*")
    log.goes_on()


def spoil_disks(night: Night, log: Log) -> None:
    with night.causing("TaskKeepsFailing"):
        night.on("two three", f"find {_DISK}/pageserver-* -path '*/timelines/*' -type d -exec chmod u-w {{}} +")
    night.on("two three", f"chmod -R u+w {_DISK}/pageserver-*")
    with log.outage(), night.causing("DataDamaged", "ProjectsNotAsDecided"):  # no copy replaces it while a member is away
        night.on("one three", "systemctl stop safekeeper@*")
        night.on("three", f"truncate -s 30 {_DISK}/safekeeper-3/*/*/safekeeper.control && systemctl start safekeeper@3")
    night.on("one", "systemctl start safekeeper@1")
    night.wait(lambda firing: "DataDamaged" not in firing, "a copy of the damaged timelines")
    with night.causing("WalRefused"):
        night.on("three", f"! cat /dev/zero > {_DISK}/filler 2>/dev/null")
    night.wait(lambda _: f"{_DISK} of three has 0%" in str(night.firing().get("DiskFills")), "DiskFills")
    night.seen.add("DiskFills")
    night.on("three", f"rm {_DISK}/filler")
    log.goes_on()


def set_a_safekeeper_back(night: Night) -> None:
    """What the documents forbid. A commit is on safekeepers 1 and 3 only; 1 forgets it, and goes on with 2."""
    cluster, data = night.cluster, f"{_DISK}/safekeeper-1"
    cluster.ask("CREATE TABLE forgotten (number int)")
    insert = "INSERT INTO forgotten VALUES (1) RETURNING number"
    with night.causing("SafekeepersDiverged"):
        cluster.ask(insert)
        night.on("two three", "systemctl stop pageserver@*")
        night.on("two", "systemctl stop safekeeper@2")
        night.on("one", f"systemctl stop safekeeper@1 && cp -a {data} /root/backup && systemctl start safekeeper@1")
        cluster.ask(insert)
        night.on("three", "systemctl stop safekeeper@3")
        night.on("two three", "systemctl kill --kill-whom=all --signal=KILL compute_agent")
        night.on(
            "one", f"systemctl stop safekeeper@1 && rm -r {data} && mv /root/backup {data} && systemctl start safekeeper@1"
        )
        night.on("two", "systemctl start safekeeper@2")
        night.on("two three", "systemctl start --all pageserver@*")
        wait_until(lambda: cluster.ask(insert), "a commit of the next compute", 120)
        night.on("three", "systemctl start safekeeper@3")


_STEPS = {"alerts-storage": break_storage, "alerts-endpoints": break_endpoints, "alerts-diverged": set_a_safekeeper_back}
PARTS = {"alerts": Steps(deployed, _STEPS)}
