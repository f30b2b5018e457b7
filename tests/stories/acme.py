"""docs/operate/acme.md against pebble: the first order, renewals without the host that ordered, the alert, and the way back."""

import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.harness.manual import documented
from tests.harness.waiting import wait_until
from tests.stories.alerts import HURRY, Night
from tests.stories.cluster import LAB, Cluster, Failed, say
from tests.stories.layouts import two_proxies
from tests.support.pebble import TOKEN, Pebble

NAME = "acme"
#: The first control plane orders, and is lost later. The last host has neither a control plane nor a proxy.
_HOSTS = _WATCH, _LOST, _COMPUTE = "watch", "two", "three"
_GROUPS = two_proxies(*_HOSTS) | {"control_plane": {_LOST: {}, _WATCH: {}}, "monitoring": {_WATCH: {}}}
_SERVER_CA = Path("/etc/pebble-ca.pem")
_SYSTEM_TRUST = "sslrootcert=/etc/ssl/certs/ca-certificates.crt"
_LONG_S, _SHORT_S = 90 * 86400, 480
_OFTEN = """
for timer in /etc/systemd/system/neon-acme-*.timer; do
    sed -i 's|^OnCalendar=.*|OnCalendar=*:*:0/10\\nAccuracySec=1s|' $timer
    systemctl daemon-reload
    systemctl restart ${timer##*/}
done
"""
_HOLD = """
import psycopg, sys
with psycopg.connect(open(sys.argv[1]).read().strip()) as session:
    while True:
        print(session.execute("SELECT pg_backend_pid(), txid_current()").fetchone(), flush=True)
        if not sys.stdin.readline():
            break
"""


def on(cluster: Cluster, host: str, command: str) -> str:
    return cluster.lab("exec", host, "--", "sh", "-c", f"{{ {command}; }} 2>&1 || true")


def serials(cluster: Cluster) -> set[str]:
    """What new clients see: a proxy's certificate, on the port of Postgres and on that of HTTPS."""
    name, address = re.findall(r"@([^:/]+)", cluster.connection.read_text())[0], cluster.floating_address()
    ways = (f"-starttls postgres -connect {address}:5432", f"-connect {address}:443")
    shown = "openssl s_client {} -servername {} </dev/null 2>/dev/null | openssl x509 -noout -serial"
    if keys := on(cluster, _COMPUTE, "find /etc/neon /var/lib/neon* -name 'endpoints-*' -o -name tls.pem -o -name acme"):
        raise Failed(f"a compute host has {keys}")
    return {cluster.lab("run", "--", "sh", "-c", shown.format(way, name)) for way in ways}


def wait_for_another(cluster: Cluster, before: set[str]) -> set[str]:
    def changed() -> set[str] | None:
        return now if len(now := serials(cluster)) == 1 and not now & before else None

    found: set[str] = wait_until(changed, "one new certificate on all hosts", 300, interval=3)
    return found


def verifies(cluster: Cluster) -> bool:
    if "sslmode=verify-full" not in cluster.connection.read_text():
        raise Failed("the saved connection string does not verify the server")
    try:
        return cluster.ask("SELECT 1") == [[1]]
    except subprocess.CalledProcessError:  # the client has printed why
        return False


@contextmanager
def open_transaction(cluster: Cluster) -> Iterator[None]:
    """It must be the same transaction of the same backend after the block."""
    argv = [*LAB, "run", "--", sys.executable, "-c", _HOLD, str(cluster.connection)]
    with subprocess.Popen(argv, env=cluster.environment, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as client:
        assert client.stdout is not None
        before = client.stdout.readline()
        yield
        after = client.communicate("\n", timeout=60)[0]
    if not before or after != before:
        raise Failed(f"the session has not survived: {before!r} became {after!r}")


def deploy(cluster: Cluster, pebble: Pebble) -> None:
    # The token has braces, which Ansible must not take for a template.
    right = pebble.environment(_SERVER_CA) | {"HTTPREQ_PASSWORD": f"{{% raw %}}{TOKEN}{{% endraw %}}"}
    cluster.variables |= {
        "monitoring_scrape_interval_s": 3,
        "projects_sslrootcert": str(pebble.roots),
        "endpoint_certificate_acme_provider": "httpreq",
        "endpoint_certificate_acme_email": "ops@db.test",
        "endpoint_certificate_acme_server": pebble.server,
        "endpoint_certificate_acme_extra_args": pebble.arguments,
        "endpoint_certificate_acme_environment": right | {"HTTPREQ_PASSWORD": "a-mistyped-token"},
    }
    for host in (_LOST, _WATCH):
        with pebble.server_ca.open("rb") as content:
            cluster.lab("exec", host, "--", "sh", "-c", f"cat > {_SERVER_CA}", stdin=content)
    cluster.play_once("site.yml", "--check", "--tags", "endpoint_certificate")
    said = cluster.play_once("site.yml", fails_with="No service or certificate was changed")
    if "lego got no certificate" not in said:
        raise Failed("the refused run does not name the cause")
    if "a-mistyped-token" in said or any("No such file" not in on(cluster, host, "ls /opt/neon") for host in _HOSTS):
        raise Failed("the refused run has shown the credential, or has gone on")
    cluster.variables["endpoint_certificate_acme_environment"] = right
    said = cluster.play_once("site.yml", "--diff") + cluster.play_once("site.yml")
    said += cluster.play_once("site.yml", "--limit", _WATCH, "--tags", "endpoint_certificate")
    if re.search(r"changed=[1-9]", "".join(said.split("PLAY RECAP")[2:])) or pebble.issued() != 1:
        raise Failed(f"a second run has changed something, or the CA has issued {pebble.issued()} certificates")
    if TOKEN[:12] in said + "".join(on(cluster, host, "journalctl") for host in _HOSTS) or not verifies(cluster):
        raise Failed("a log has the credential, or a client cannot verify the certificate")


def switch_back_and_forth(cluster: Cluster, pebble: Pebble) -> None:
    variables, tags = cluster.variables, ("--tags", "endpoint_certificate,verify")
    private_ca = f"{variables['endpoint_certificate_dir']}/ca-private.pem"
    with open_transaction(cluster):
        variables |= {"endpoint_certificate_acme_provider": "", "projects_sslrootcert": private_ca}
        cluster.play_once("site.yml", *tags)
        wait_until(lambda: verifies(cluster), "a certificate of the private CA", 120, interval=5)
        expect_no_acme(cluster, *_HOSTS)
        variables["endpoint_certificate_acme_provider"] = "httpreq"
        del variables["projects_sslrootcert"]
        cluster.play_once("site.yml", *tags)
        if _SYSTEM_TRUST not in (saved := cluster.connection.read_text()):
            raise Failed("the saved connection string does not use the system's CAs")
        cluster.connection.write_text(saved.replace(_SYSTEM_TRUST, f"sslrootcert={pebble.roots}"))  # which lack pebble's
        wait_until(lambda: verifies(cluster), "a certificate of the ACME CA", 120, interval=5)


def expect_no_acme(cluster: Cluster, *hosts: str) -> None:
    for host in hosts:
        left = on(cluster, host, "find /etc/neon /etc/systemd/system -name '*acme*'; systemctl list-units --state=active")
        if "acme" in left:
            raise Failed(f"{host} still has a part of the renewal: {left}")


def renew_without_a_host(cluster: Cluster, pebble: Pebble) -> None:
    """The hosts have a certificate that is soon due, and from here on no playbook runs."""
    night, issued = Night(cluster), pebble.issued()
    cluster.lab("off", _LOST)
    night.on(_WATCH, f"{HURRY}; systemctl restart prometheus")
    wait_until(lambda: verifies(cluster), "the failover", 180, interval=3)
    with open_transaction(cluster):
        before = serials(cluster)
        with night.causing("CertificateNotRenewed"):
            pebble.outage.touch()
            night.on(_WATCH, _OFTEN)
        journal = documented("journalctl -u neon-acme-renew")
        wait_until(lambda: "$HTTPREQ_PASSWORD is refused" in on(cluster, _WATCH, journal), "the cause in the journal")
        pebble.outage.unlink()
        wait_for_another(cluster, before)
        if not verifies(cluster) or pebble.issued() != issued + 1:
            raise Failed(f"after {pebble.issued() - issued} renewals, a client cannot verify or they were too many")
        night.wait(lambda firing: "CertificateNotRenewed" not in firing, "the end of the alert")
    night.on(_WATCH, documented("systemctl start neon-acme-renew"))
    night.on(_WATCH, documented("systemctl start neon-acme-fetch"))
    say(on(cluster, _WATCH, f"{journal} | tail"))


def run() -> None:
    with Cluster(NAME, _GROUPS) as cluster:
        del cluster.variables["neon_projects"][0]["branches"][1:]
        cluster.make_hosts(*_HOSTS, also="lego,openssl,prometheus,prometheus-node-exporter")
        pebble = Pebble(cluster.home, f"{cluster.address(_WATCH).rpartition('.')[0]}.1")
        in_lab = ["env", f"LAB_NAME={cluster.environment['LAB_NAME']}", *LAB, "run", "--"]
        with pebble.running(_LONG_S, in_lab):
            deploy(cluster, pebble)
            switch_back_and_forth(cluster, pebble)
        with pebble.running(_SHORT_S, in_lab):
            before = serials(cluster)
            cluster.variables["endpoint_certificate_acme_email"] = "others@db.test"  # new settings are proven by an order
            cluster.play_once("site.yml", "--tags", "endpoint_certificate")
            wait_for_another(cluster, before)
            with cluster.serving():
                renew_without_a_host(cluster, pebble)
        cluster.lab("on", _LOST)
        cluster.play_once("playbooks/uninstall.yml", "-e", f"uninstall={','.join(_HOSTS)}")
        expect_no_acme(cluster, *_HOSTS)
