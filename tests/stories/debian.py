"""docs/operate/upgrade-debian.md on three servers that run every service, with Debian's real packages, while clients commit.

The operator forgets steps on the first server. The second loses power between apt and site.yml. The third also has the bucket.
"""

import subprocess
import time

from debian_images.images import Images, default_state
from tests.harness.manual import documented
from tests.harness.waiting import wait_until
from tests.stories.cluster import Cluster, Failed, Log, say
from tests.stories.layouts import EVERY_SERVICE

NAME = "debian"
_SERVERS = {"one": 1, "two": 2, "three": 3}
# The source names its suite, as a real one does. The settings stand for the operator's answers.
_APT = """
    mkdir -p /srv/debian/trixie
    tar -xC /srv/debian/trixie
    ln -s /srv/apt /srv/debian/bookworm
    echo 'deb [trusted=yes] file:///srv/debian/bookworm ./' > /etc/apt/sources.list
    echo 'APT::Get::Assume-Yes "true"; DPkg::Options { "--force-confold"; };' > /etc/apt/apt.conf.d/answers
    echo 'debconf debconf/frontend select Noninteractive' | debconf-set-selections
"""
_STATE = """
    SELECT current_setting('server_version_num')::int / 10000, pg_collation_actual_version(oid),
           extract(hour FROM timestamptz '2025-01-01 12:00Z' AT TIME ZONE 'US/Eastern')::int
    FROM pg_collation WHERE collname = 'en_US.utf8'
"""


def run() -> None:
    with Cluster(NAME, EVERY_SERVICE) as cluster:
        cluster.variables["postgres_locales"] = ["en_US.UTF-8"]
        make_hosts(cluster)
        cluster.play("site.yml")
        expect(cluster, glibc="2.36")
        with cluster.clients(pause_s=1) as log:  # apt and the compiler need the processors
            log.goes_on(20)
            for host in _SERVERS:
                since = len(log.read())
                move_work(cluster, host, log)
                upgrade(cluster, host)
                if host == "one":
                    forget_steps(cluster, host)
                if host == "two":
                    lose_power(cluster, host)
                bring_back(cluster, host)
                log.goes_on(20)
                say(f"{host} runs Debian 13; clients paused for at most {log.longest_pause_s(since - 20):.1f} s")
        log.judge(cluster)
        expect(cluster, glibc="2.41")


def on(cluster: Cluster, host: str, command: str) -> str:
    try:
        return cluster.lab("exec", host, "--", "sh", "-ec", f"exec 2>&1 </dev/null; {command}", patience_s=900)
    except subprocess.CalledProcessError as error:
        raise Failed(f"{command} ended with {error.returncode} on {host}:\n{error.stdout[-3000:]}") from error


def make_hosts(cluster: Cluster) -> None:
    cluster.make_hosts(*_SERVERS, also="locales")
    mirror = Images(default_state() / "images").upgrade_mirror(
        "bookworm",
        "trixie",
        installed=["postgresql-15", "wireguard-tools", "wireguard-go"],
        mirror=["postgresql-17", "pgbouncer", "tzdata-legacy"],  # a server brings the compiler
    )
    for host in _SERVERS:
        with subprocess.Popen(["tar", "-cC", mirror, "."], stdout=subprocess.PIPE) as packing:
            cluster.lab("exec", host, "--", "sh", "-ec", _APT, stdin=packing.stdout)


def move_work(cluster: Cluster, host: str, log: Log) -> None:
    on(cluster, host, documented("sudo neon-admin drain pageserver 1", {"1": _SERVERS[host]}))
    on(cluster, host, documented("sudo neon-admin drain compute-host", {"compute1": host}))
    on(cluster, host, documented("sudo systemctl stop compute_agent"))
    on(cluster, host, documented("sudo systemctl kill compute_agent"))
    on(cluster, host, documented("sudo systemctl disable compute_agent"))
    wait_until(lambda: "compute_agent" not in on(cluster, host, "ps -eo unit:80"), f"the endpoints of {host} to stop", 60)
    log.goes_on(20)


def upgrade(cluster: Cluster, host: str) -> None:
    began = time.monotonic()
    on(cluster, host, documented("sudo find /etc/apt"))
    on(cluster, host, documented("sudo apt update"))
    (cluster.home / f"apt-{host}.log").write_text(on(cluster, host, documented("sudo apt full-upgrade")))
    on(cluster, host, documented("sudo apt install tzdata-legacy"))
    on(cluster, host, "grep -q trixie /etc/os-release; nft list table inet neon")
    say(f"apt on {host} took: {time.monotonic() - began:.0f} s")


def forget_steps(cluster: Cluster, host: str) -> None:
    if "lacks Postgres" in cluster.play("site.yml", fails_with="Set postgres_version: 15 for all hosts"):
        raise Failed("preflight also asks for Postgres 17 on Debian 12")
    cluster.variables["postgres_version"] = 15
    on(cluster, host, documented("sudo apt autoremove"))
    cluster.play("playbooks/reboot.yml", "--limit", host, fails_with="with the host's Python. Run site.yml first")


def lose_power(cluster: Cluster, host: str) -> None:
    """The release that was built for Debian 12 must start on Debian 13."""
    cluster.lab("off", host)
    cluster.lab("on", host)
    states = f"systemctl show --value --property=ActiveState safekeeper@{_SERVERS[host]} control_plane proxy"
    wait_until(lambda: on(cluster, host, states).split() == ["active"] * 3, f"the services of {host}", 120)
    on(cluster, host, "neon-admin timelines")


def bring_back(cluster: Cluster, host: str) -> None:
    said = cluster.operate(documented("ansible-playbook neon_services.cluster.site -i inventory --limit HOST", {"HOST": host}))
    if "Check that a compute starts on each new build" not in said:
        raise Failed(f"the start probe has not run again on {host}")
    cluster.operate(documented("ansible-playbook neon_services.cluster.reboot -i inventory --limit HOST", {"HOST": host}))
    on(cluster, host, documented("sudo neon-admin activate pageserver 1", {"1": _SERVERS[host]}))
    on(cluster, host, documented("sudo neon-admin activate compute-host", {"compute1": host}))
    on(cluster, host, documented("sudo apt autoremove"))
    on(cluster, host, "test ! -e /usr/bin/python3.11; neon-admin status")
    cluster.operate(documented("ansible-playbook neon_services.cluster.verify -i inventory"))


def expect(cluster: Cluster, glibc: str) -> None:
    if (found := cluster.ask(_STATE)) != [[15, glibc, 7]]:
        raise Failed(f"expected Postgres 15 with glibc {glibc} and the old time zone names, but found {found}")
