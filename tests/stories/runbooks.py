"""The commands of the manual that need hosts and that no other story runs, as the manual has them."""

import json
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable

from tests.harness.manual import documented
from tests.harness.manual.shell import Shell
from tests.harness.waiting import wait_until
from tests.stories.cluster import LAB, REPOSITORY, Cluster, Failed, Groups, say

_TENANT, _TIMELINE = "3aa4c5e2b1d94f0e8c6d7f1029384756", "de200bd42b49cc1814412c7e592dd6e9"
_PASSWORD = "not-a-secret-but-a-test-value"
_DISK = "/var/lib/neon"
_HOSTS = "one,two,three"
#: The computes are on the last host, so an uninstall that goes host by host would take their quorum away first.
GROUPS: Groups = {
    **{group: {"one": {}} for group in ("storage_broker", "control_plane", "object_store", "monitoring")},
    "proxies": {"one": {}, "two": {}},
    "safekeepers": {host: {"safekeeper_node_id": number} for number, host in enumerate(_HOSTS.split(","), 1)},
    "pageservers": {"two": {"pageserver_node_id": 1}},
    "computes": {"three": {"compute_tenant_id": _TENANT, "compute_timeline_id": _TIMELINE}},
}
_FETCH_PAGE = """
import sys, urllib.request
from tests.harness.waiting import wait_until
opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
print(wait_until(lambda: opener.open("http://127.0.0.1:9090/consoles/index.html").read().decode(), "the page"), file=sys.stderr)
"""


def expect(text: str, *parts: str) -> None:
    if missing := [part for part in parts if part not in text]:
        raise Failed(f"{missing} is not in:\n{text[-3000:]}")


class Operator:
    """Is root on the hosts, and a client of the inventory's compute."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.listed = cluster.home / "listed"
        self.listed.write_text(f"postgresql://app:{_PASSWORD}@{cluster.address('three')}:55433/app")

    def on(self, host: str, command: str, *statuses: int) -> str:
        """What a command prints. It must end with 0, or with one of ``statuses``."""
        script = f"cd /root; PATH=/usr/local/sbin:/usr/sbin:/usr/bin; exec 2>&1; {command}"
        try:
            said, status = self.cluster.lab("exec", host, "--", "bash", "-o", "pipefail", "-c", script, patience_s=600), 0
        except subprocess.CalledProcessError as error:
            said, status = error.stdout, error.returncode
        if status not in (statuses or (0,)):
            raise Failed(f"on {host}, {command} ended with {status}:\n{said[-3000:]}")
        return said

    def follow(self, *chapters: Callable[["Operator"], None]) -> None:
        for chapter in chapters:
            say(chapter.__name__.replace("_", " "))
            chapter(self)

    def wait_for(self, host: str, command: str, text: str) -> None:
        wait_until(lambda: text in self.on(host, command, 0, 1, 2, 3), f"{command} on {host} to say {text!r}", 180)

    def sql(self, statement: str) -> list[list[object]]:
        return self.cluster.ask(statement, self.listed, patience_s=180)


def look_around(operator: Operator) -> None:
    on = operator.on
    expect(on("one", documented("sudo neon-admin status")), "Tenants: 2, timelines: 3. Healthy.")
    expect(on("two", documented("sudo neon-admin status")), "(on this host's pageserver). Healthy.")
    expect(on("one", "setpriv --reuid nobody neon-admin status", 2), "run neon-admin with sudo")
    expect(on("one", documented("sudo neon-admin api-key --name YOU", {"YOU": "operator"})), "napi_")
    timelines = json.loads(on("one", "neon-admin timelines --json"))["rows"]
    project_id = next(row["project_id"] for row in timelines if row["project"] == "shop")
    expect(on("one", documented("sudo neon-admin api-key --name ci", {"ID": project_id})), "napi_")
    expect(on("one", "neon-api-key --name script"), "napi_")
    expect(on("one", "neon-api-key --version"), on("one", "neon-admin --version").replace("neon-admin", "neon-api-key"))
    expect(on("one", documented("systemctl list-units")), "safekeeper@1", "control_plane", "storage_broker", "proxy")
    expect(on("three", documented("systemctl list-units")), "compute@three", "compute_agent")
    expect(on("two", documented("journalctl -u UNIT", {"UNIT": "pageserver@1"})), "pageserver")
    endpoint = operator.cluster.connection.read_text().partition("@")[2].partition(".")[0]
    expect(on("three", documented("journalctl -t", {"ENDPOINT": endpoint})), "taking the basebackup")

    on("two", documented("systemctl restart neon-mesh"))
    expect(on("two", documented("systemctl status neon-mesh")), "Active: active")
    expect(on("two", documented("ip addr show neon")), "inet 10.213.")
    expect(on("two", documented("ip rule")), "5140:", "5141:")
    operator.wait_for("two", documented("wg show neon"), "latest handshake")
    operator.wait_for("one", "neon-admin status", " Healthy.")


def open_the_monitoring_page(cluster: Cluster) -> None:
    reach = json.loads(cluster.lab("inventory"))["all"]["vars"]
    shell = Shell(cluster.home, PYTHONPATH=str(REPOSITORY), LAB_NAME="stories-runbooks")
    known_hosts = shlex.split(reach["ansible_ssh_common_args"])[:2]
    shell.install("ssh", "/usr/bin/ssh", "-l", "root", "-i", reach["ansible_ssh_private_key_file"], *known_hosts)
    tunnel = documented("ssh -L", {"HOST": cluster.address("one")})  # it ends with its input
    both = f"{shlex.join([sys.executable, '-c', _FETCH_PAGE])} | {tunnel}"
    expect(shell.run(f"{shlex.join([*LAB, 'run', '--', 'sh', '-c', both])} 2>&1"), "SafekeepersDiverged", "neon-admin copy")


def check_the_bucket(operator: Operator) -> None:
    on = operator.on
    on(
        "two", "sed -i /^Nice=/d /etc/systemd/system/recovery_drill.service && systemctl daemon-reload"
    )  # hosts share processors
    on("two", documented("systemctl start recovery_drill"))
    expect(on("two", documented("journalctl -u recovery_drill")), "is intact in the bucket")
    scrub = documented("sudo neon-admin check-bucket")
    # a partial segment is uploaded only after minutes, so a young cluster may have no WAL in the bucket
    operator.sql("CREATE TABLE first_segment AS SELECT repeat('x', 1000) FROM generate_series(1, 20000)")
    wait_until(lambda: "found no safekeeper data" not in on("two", scrub, 0, 2), "WAL to reach the bucket", 180)
    say(on("two", scrub))
    expect(on("one", scrub), "everything is intact")
    on("one", "systemctl stop object_store")
    operator.sql("CREATE TABLE filler AS SELECT repeat('x', 1000) FROM generate_series(1, 20000)")  # fills a segment of WAL
    command = documented("journalctl -u 'safekeeper@*' -g bucket")
    wait_until(lambda: any("WARN" in on(host, command, 0, 1) for host in _HOSTS.split(",")), "the failure of an upload", 180)
    on("one", "systemctl start object_store")


def replace_the_pageservers_disk(operator: Operator) -> None:
    on = operator.on
    on("two", f"systemctl stop pageserver@1 safekeeper@2 && cp -a {_DISK}/safekeeper-2 /root/ && umount {_DISK}")
    on("two", documented("systemctl start pageserver@1"), 1)
    guard = on("two", "sed -n 's/^ExecStartPre=+\\(.*mountpoint.*\\)/\\1/p' /etc/systemd/system/pageserver@1.service")
    expect(on("two", guard.replace("%n", "pageserver@1.service"), 123), "is not a mountpoint")
    if on("two", f"ls -A {_DISK}"):
        raise Failed("the pageserver has written to the root disk")
    on("two", f"mount -t tmpfs -o size=1500M,mode=755 tmpfs {_DISK} && mv /root/safekeeper-2 {_DISK}/")
    on("two", "systemctl start safekeeper@2")
    on("two", documented("systemctl start pageserver@1"))
    operator.wait_for("one", "neon-admin status", " Healthy.")

    before = on("two", "systemctl show --property MainPID pageserver@1")
    on("two", f"systemctl kill -s STOP pageserver@1 && find {_DISK}/pageserver-1 -mindepth 1 -delete")
    on("two", "systemctl kill -s CONT pageserver@1")
    wait_until(lambda: on("two", "systemctl show --property MainPID pageserver@1") != before, "the pageserver to end", 180)
    operator.wait_for("one", "neon-admin status", " Healthy.")
    on("three", "systemctl restart compute@three")  # it has no pages then
    if operator.sql("SELECT count(*) FROM filler") != [[20000]]:
        raise Failed("rows are missing after the pageserver has lost its disk")


def repair_diverged_safekeepers(operator: Operator) -> None:
    """A commit is on safekeepers 1 and 3. Then 1 is set back, and elects the next compute with 2."""
    on, data, names = operator.on, f"{_DISK}/safekeeper-1", {"TIMELINE": _TIMELINE}
    operator.sql("CREATE TABLE precious (n int)")
    on("two", "systemctl stop safekeeper@2")
    on("one", f"systemctl stop safekeeper@1 && cp -a {data}/{_TENANT} /root/backup && systemctl start safekeeper@1")
    operator.sql("INSERT INTO precious VALUES (1)")
    on("three", "systemctl stop compute@three && systemctl stop safekeeper@3")
    on("two", "systemctl stop pageserver@1")
    on("one", f"systemctl stop safekeeper@1 && rm -r {data}/{_TENANT} && mv /root/backup {data}/{_TENANT}")
    on("one", "systemctl start safekeeper@1")
    on("two", "systemctl start safekeeper@2")
    on("three", "systemctl start --no-block compute@three")
    operator.wait_for("three", "journalctl -u compute@three -n 3", "no basebackup yet")
    on("three", "systemctl start safekeeper@3")

    operator.wait_for("three", documented("journalctl -u safekeeper@3 -g"), _TIMELINE)
    on("three", documented("systemctl stop compute@", {"NAME": "three"}))
    on("two", "systemctl start pageserver@1")
    operator.wait_for("one", documented("sudo neon-admin timeline TIMELINE", names), "Pageserver 1 is at")
    expect(on("one", documented("sudo neon-admin timeline TIMELINE", names), 3), "only safekeeper 3 has WAL")
    wrong_side = {"one": 1, "two": 2}
    for host, number in wrong_side.items():
        on(host, documented("systemctl stop safekeeper@3", {"3": number}))
    for host, number in wrong_side.items():
        on(host, documented("mv /var/lib/neon/safekeeper-3", names | {"3": number, "TENANT": _TENANT}))
        on(host, documented("systemctl start safekeeper@3", {"3": number}))
    operator.wait_for("one", documented("journalctl -u control_plane -g"), f"most safekeepers of timeline {_TIMELINE}")
    on("two", documented("sudo neon-admin copy TIMELINE --from 3", names))
    on("three", documented("systemctl start compute@", {"NAME": "three"}))
    if operator.sql("TABLE precious") != [[1]]:
        raise Failed("the commit that only safekeeper 3 had is lost")


def move_out_and_in(operator: Operator) -> None:
    """A timeline goes to a stock Postgres, and comes back from there as a new one."""

    def as_user(command: str) -> str:
        return operator.on("two", f"cd /home/mover && runuser -u mover -- bash -o pipefail -c {shlex.quote(command)}")

    operator.on("two", "useradd -m mover && chmod 700 /home/mover && echo 'mover ALL=NOPASSWD: ALL' > /etc/sudoers.d/mover")
    as_user(documented("sudo neon-admin export TIMELINE >", {"TIMELINE": _TIMELINE}))
    as_user(documented("mkdir -m 700 pgdata"))
    as_user("sed -i s/postgres/mover/ pgdata/pg_ident.conf")
    as_user(documented("/usr/lib/postgresql/15/bin/pg_ctl", {"15": 17, "/srv/shop": "pgdata", "5433": 5432}))
    said = as_user(documented("pg_basebackup -h", {"old-server": "/tmp", "postgres": "cloud_admin", "TENANT": _TENANT}))
    as_user("/usr/lib/postgresql/17/bin/pg_ctl -D pgdata stop")
    imported = next(line.split()[1] for line in said.splitlines() if line.startswith(_TENANT))
    operator.cluster.variables["neon_tenants"][0]["timelines"].append({"id": imported, "pg_version": 17})
    operator.cluster.play("site.yml", "--tags", "tenants")
    expect(operator.on("one", f"neon-admin timeline {imported}"), "present")


def uninstall_and_come_back(operator: Operator) -> None:
    """Unlogged tables survive only a clean shutdown, whose last WAL needs the safekeepers."""
    cluster = operator.cluster
    expect(cluster.operate(documented("ansible-playbook neon_services.cluster.uninstall -i inventory")), "nothing was changed")
    for connection in (operator.listed, cluster.connection):
        cluster.ask("CREATE UNLOGGED TABLE unlogged_rows AS SELECT 1 AS n", connection)
    everything = {"storage-1,storage-2,storage-3,pages-1,compute-1": _HOSTS}
    said = cluster.operate(
        documented("ansible-playbook neon_services.cluster.uninstall -i inventory -e uninstall=st", everything)
    )
    if "had to be killed" in " ".join(said.split()):
        raise Failed("the uninstall has killed a service")
    for host in ("one", "two"):
        operator.on(host, "! command -v neon-admin")
    cluster.operate(documented("ansible-playbook neon_services.cluster.site -i inventory"))
    for connection in (operator.listed, cluster.connection):
        if cluster.ask("TABLE unlogged_rows", connection) != [[1]]:
            raise Failed(f"the compute of {connection} was not shut down cleanly")

    names = {"sk4": "two", "ps2": "three"}
    cluster.operate(documented("ansible-playbook neon_services.cluster.uninstall -i inventory -e uninstall=sk4,ps2", names))
    expect(operator.on("two", f"ls {_DISK}"), "pageserver-1", "safekeeper-2")
    cluster.operate(
        documented("ansible-playbook neon_services.cluster.uninstall -i inventory -e uninstall=sk4 -e", {"sk4": _HOSTS})
    )
    if left := operator.on("two", f"ls -A {_DISK}"):
        raise Failed(f"the purge has left {left}")


def on_hosts() -> None:
    with Cluster("runbooks", GROUPS) as cluster:
        cluster.variables |= {
            "neon_tenants": [{"id": _TENANT, "pageserver": "two", "timelines": [{"id": _TIMELINE, "pg_version": 17}]}],
            "compute_roles": [{"name": "app", "password": _PASSWORD}],
            "compute_databases": [{"name": "app", "owner": "app"}],
        }
        cluster.make_hosts(*_HOSTS.split(","), also="prometheus,prometheus-node-exporter")
        operator = Operator(cluster)
        operator.on("two", f"mount --mkdir -t tmpfs -o size=1500M,mode=755 tmpfs {_DISK}")
        cluster.operate(documented("ansible-playbook site.yml -i inventory/mine"))
        open_the_monitoring_page(cluster)
        with cluster.serving():
            operator.follow(look_around, check_the_bucket, replace_the_pageservers_disk)
        # The first and the last of these chapters take the quorum away.
        operator.follow(repair_diverged_safekeepers, move_out_and_in, uninstall_and_come_back)


def first_cluster() -> None:
    """The README's cluster, in a copy of the tree and a lab of its own: ``make destroy`` must not take a developer's away."""
    clone = REPOSITORY / "build/stories" / "first-cluster"
    shutil.rmtree(clone, ignore_errors=True)
    shutil.copytree(REPOSITORY, clone, ignore=shutil.ignore_patterns(".*cache", ".git", ".venv", "build"), symlinks=True)
    (clone / ".cache/lab").mkdir(parents=True)
    for shared in (".cache/lab/images", ".cache/artifacts", ".venv"):
        (REPOSITORY / shared).mkdir(parents=True, exist_ok=True)
        (clone / shared).symlink_to(REPOSITORY / shared)
    shell = Shell(clone, LAB_NAME="stories-first", SHELL="/bin/sh", MAKEFLAGS="")
    try:
        expect(shell.run(documented("make cluster"), timeout=3600), "the cluster works")
        expect(shell.run(f"echo 'SELECT 41000 + 1' | {documented('make psql')}"), "41001")
        expect(shell.run(f"echo 'echo $NEON_API_HOST $NEON_API_KEY' | {documented('make shell')}"), "/api/v2 napi_")
    finally:
        shell.run(documented("make destroy"))
    if json.loads(shell.run("/usr/bin/python3 lab list --json")):
        raise Failed("make destroy has left hosts")


PARTS = {
    "runbooks-hosts": on_hosts,
    "runbooks-first-cluster": first_cluster,
}
