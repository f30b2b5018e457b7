"""docs/start/three-servers.md to the letter.

Operators share only the inventory's repository and the vault password. The first installs a tarball of the working tree, and
the second installs the last commit from its git URL.
"""

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.harness.manual import documented
from tests.harness.waiting import wait_until
from tests.stories.client import SESSIONS
from tests.stories.cluster import LAB, REPOSITORY, Cluster, Failed, say
from tests.stories.endpoint import primary
from tests.stories.failover import fail_over, problems
from tests.stories.layouts import MORE_PACKAGES, SERVERS
from tests.stories.steps import Steps
from tests.support.terminal import converse

_NEW_SERVERS = ("oak", "ash", "elm")
_VAULT_PASSWORD = "what the operators share"
_CA = "inventory/.neon-secrets/certificates/db.example.org/ca-private.pem"
_GIT = "git -c user.name=operator -c user.email=operator@example.org"
_CREATE_BUCKET = """
import sys, boto3
url, access_key, secret_key = sys.argv[1:]
s3 = boto3.client("s3", "us-east-1", endpoint_url=url, aws_access_key_id=access_key, aws_secret_access_key=secret_key)
s3.create_bucket(Bucket="copies")
"""


class Operator:
    """A home directory of their own, and ssh that reaches the lab's hosts only."""

    def __init__(self, cluster, name, sockets):
        self.home = cluster.home / name
        self.directory = self.home / "databases"
        self.connection = self.home / ".local/state/neon/connections/db.example.org"
        self.directory.mkdir(parents=True)
        (self.home / ".cache/neon").mkdir(parents=True)
        (REPOSITORY / ".cache/artifacts").mkdir(parents=True, exist_ok=True)
        (self.home / ".cache/neon/artifacts").symlink_to(REPOSITORY / ".cache/artifacts")
        for settings in (".config", ".pip"):  # pip's index
            (self.home / settings).symlink_to(Path.home() / settings)
        ssh = json.loads(cluster.lab("inventory"))["all"]["vars"]
        self._log = cluster.home / "ansible.log"
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith(("ANSIBLE_", "AWS_"))} | {
            "HOME": str(self.home),
            "BASH_ENV": str(self.home / ".profile"),
            "LAB_NAME": f"stories-{cluster.home.name}",
            "ANSIBLE_SSH_COMMON_ARGS": ssh["ansible_ssh_common_args"],
            "ANSIBLE_PRIVATE_KEY_FILE": ssh["ansible_ssh_private_key_file"],
            "ANSIBLE_SSH_CONTROL_PATH_DIR": f"{sockets}/{name}",
        }

    def start(self, command, directory=None, **streams):
        streams = streams or {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        place = directory or self.directory
        return subprocess.Popen(
            ["bash", "-ec", command], cwd=place, env=self._environment, text=True, start_new_session=True, **streams
        )

    def run(self, command, directory=None, typed=_VAULT_PASSWORD, fails_with=""):
        with self.start(command, directory) as running:
            said, _ = running.communicate(f"{typed}\n")
        return self._judge(command, running.returncode, said, fails_with)

    def converse(self, command, answers):
        """Type the answers on a terminal, each after its prompt."""
        return self._judge(command, *converse(command, answers, self.directory, self._environment))

    def _judge(self, command, status, said, fails_with=""):
        with self._log.open("a") as log:
            log.write(f"$ {command}\n{said}")
        if bool(status) != bool(fails_with) or fails_with not in " ".join(said.split()):
            raise Failed(f"{command} ended with {status}: see {self._log}\n{said[-3000:]}")
        say(command[:150])
        return said


@contextmanager
def initialized(name, more_answers, also=""):
    """Bare servers, and the first operator's inventory for them."""
    with Cluster(name, {"object_store": {"store": {}}}) as cluster, tempfile.TemporaryDirectory() as sockets:
        cluster.make_hosts("store", *SERVERS, also=f"{MORE_PACKAGES},{also}")
        start_store(cluster)
        first, second = (Operator(cluster, operator, sockets) for operator in ("first", "second"))
        write_inventory(cluster, first, more_answers(cluster))
        yield cluster, first, second


def start_store(cluster):
    """The host store stands for a provider's S3."""
    cluster.variables |= {"mesh_network": "", "object_store_listen_address": "0.0.0.0"}
    cluster.play_once("molecule/object_store/converge.yml")


@contextmanager
def deployed(name, more_answers):
    with initialized(name, more_answers) as (cluster, first, second):
        deploy(cluster, first)
        yield cluster, first, second


def production_answers(cluster):
    create_backup_bucket(cluster)
    backups = {"backups go": "s3://copies/neon", "DNS provider": ""}
    return {"for production": "yes", "IPv4 address": cluster.floating_address(), **backups}


@contextmanager
def in_production():
    with deployed("three-servers", production_answers) as (cluster, first, _):
        expect_production(cluster)
        yield cluster, first


def lose_each_server(deployment):
    """The clients know every server's address, as those of a cluster without a floating address do."""
    cluster, operator = deployment
    with cluster.clients(pause_s=0.3) as log:
        log.goes_on(20)
        for server in SERVERS:
            lose_power(cluster, operator, server, log)
    log.judge(cluster)


def lose_the_primary(deployment):
    cluster, operator = deployment
    resolve(cluster, operator.connection.read_text(), operator, [cluster.floating_address()])
    fail_over(cluster)


def reboot_all_at_once(deployment):
    """The primary's server is the last to begin, and its stop is slow, so the other safekeepers could have gone."""
    cluster, _ = deployment
    cluster.ask("CREATE UNLOGGED TABLE scratch AS SELECT 7 AS number")
    last = primary(cluster)

    def ask_host(server, command):
        with suppress(subprocess.CalledProcessError):  # it is off
            return cluster.lab("exec", server, "--", "sh", "-c", f"{command} || true").strip()

    def boot(server):
        return ask_host(server, "systemctl show --property=UserspaceTimestampMonotonic")

    boots, others = {server: boot(server) for server in SERVERS}, [server for server in SERVERS if server != last]
    slow, drop_ins = r"[Service]\nExecStop=/bin/sleep 40\n", "/run/systemd/system/compute_agent.service.d"
    slowing = f"mkdir -p {drop_ins} && printf '{slow}' > {drop_ins}/slow.conf && systemctl daemon-reload"
    cluster.lab("exec", last, "--", "sh", "-c", slowing)
    for server in others:
        ask_host(server, "systemctl reboot")
    for server in others:
        wait_until(lambda one=server: ask_host(one, "systemctl is-system-running") == "stopping", f"the stop of {server}", 60)
    ask_host(last, "systemctl reboot")
    wait_until(lambda: all(boot(server) not in (None, "", boots[server]) for server in SERVERS), "the reboots", 300, interval=2)
    for server in SERVERS:
        wait_until(lambda one=server: not problems(cluster, one), "a healthy status", 300, interval=2)
    if cluster.ask("SELECT number FROM scratch") != [[7]]:
        raise Failed("the reboot has emptied an unlogged table")


def share_the_inventory():
    with deployed("two-operators", lambda _: {"for production": "no"}) as (cluster, first, second):
        cluster.ask("CREATE TABLE kept AS SELECT 42 AS number")
        join(second, first)
        with cluster.serving():
            run_together(cluster, first, second)
        recover(cluster, second, first)


PARTS = {
    "three-servers": Steps(
        in_production, {"power": lose_each_server, "failover": lose_the_primary, "shutdown": reboot_all_at_once}
    ),
    "two-operators": share_the_inventory,
}


def create_backup_bucket(cluster):
    keys = (cluster.variables[f"remote_storage_{name}_key"] for name in ("access", "secret"))
    cluster.lab("run", "--", sys.executable, "-c", _CREATE_BUCKET, f"http://{cluster.address('store')}:8333", *keys)


def write_inventory(cluster, operator, more_answers):
    operator.run(documented("ansible-galaxy collection build") + f" --output-path {operator.directory}", REPOSITORY)
    operator.run(documented("ansible-galaxy collection install neon_services-cluster") + "; rm *.tar.gz")
    answers = {
        "Vault password": _VAULT_PASSWORD,
        "DNS names or IP addresses": ", ".join(map(cluster.address, SERVERS)),
        "ssh user": "",
        "DNS domain": "",
        "S3 service": f"http://{cluster.address('store')}:8333",
        "region": "us-east-1",
        r"The bucket \[": "",
        "access key": cluster.variables["remote_storage_access_key"],
        "secret key": cluster.variables["remote_storage_secret_key"],
        "clients connect": f"{cluster.address('store').rpartition('.')[0]}.0/24",
        "Postgres major": "debian",  # the story `newest-major` accepts the proposal
    }
    if "WARNING" in (
        said := operator.converse(documented("ansible-playbook neon_services.cluster.init"), answers | more_answers)
    ):
        raise Failed(f"init.yml warns: {re.findall('WARNING.*', said)}")
    operator.run(f"git init --quiet && git add --all && {_GIT} commit --quiet --message=Inventory")


def deploy(cluster, operator):
    is_production = "\nmonitoring:" in (operator.directory / "inventory/hosts.yml").read_text()
    warning = "WARNING" if is_production else "WARNING: "  # Ansible warns of groups that are missing
    if warning in (said := operator.run(documented("ansible-playbook neon_services.cluster.site -i inventory"))):
        raise Failed(f"the first deployment warns: {re.findall('WARNING.*', said)}")
    if changed := operator.run("git status --porcelain --ignored"):
        raise Failed(f"the repository lacks {changed}")
    psql = documented('psql "$(cat ~/.local/state/neon')
    if "42" not in operator.run(f"{' '.join(LAB)} run -- env PGHOSTADDR={cluster.address('two')} {psql}", typed="SELECT 6 * 7"):
        raise Failed("psql has not answered")
    resolve(cluster, operator.connection.read_text(), operator, [*map(cluster.address, SERVERS)])


def expect_production(cluster):
    def on_first(command):
        return cluster.lab("exec", SERVERS[0], "--", "sh", "-c", f"{command} 2>&1 || true")

    wait_until(lambda: "The backup of first/main is" in on_first("neon-admin status"), "the first backup", 300)
    primary(cluster)
    if cluster.ask("SHOW shared_buffers") == [["128MB"]]:
        raise Failed("the database has not taken its size from the servers")
    for server in SERVERS:
        cluster.lab("exec", server, "--", "systemctl", "is-active", "prometheus")
        cluster.lab("exec", server, "--", "systemctl", "is-active", "floating_address")


def resolve(cluster, uri, operator, addresses):
    """Give the clients what DNS would: these addresses for the endpoint's name. They verify the certificate."""
    hosts = re.sub(r"(?<=@)[^/]+", lambda host: ",".join([host[0]] * len(addresses)), uri.strip())
    verified = hosts.replace("sslmode=require", f"sslmode=verify-full&sslrootcert={operator.directory / _CA}")
    cluster.connection.write_text(f"{verified}&hostaddr={','.join(addresses)}")


def join(operator, first):
    operator.run(f"git clone --quiet {first.directory} .")
    operator.run(documented("ansible-galaxy collection install git+", {"GIT_URL": f"file://{REPOSITORY}"}))


def run_together(cluster, first, second):
    before, site = cluster.processes(), documented("ansible-playbook neon_services.cluster.site -i inventory")
    with second.start(f"exec {site}") as running:
        running.stdin.write(f"{_VAULT_PASSWORD}\n")
        running.stdin.flush()
        next(line for line in running.stdout if "PLAY [Prepare the machines]" in line)
        running.send_signal(signal.SIGSTOP)
        first.run(site, fails_with=f", process {running.pid}, since")
        running.kill()
    second.run(site)
    if cluster.processes() != before or second.connection.read_text() != first.connection.read_text():
        raise Failed("the second operator's run has restarted a service, or changed the password")


def lose_power(cluster, operator, server, log):
    """While every session waits for an answer: only keepalives tell those that their proxy is gone."""
    other = next(name for name in SERVERS if name != server)
    uri = cluster.connection.read_text().replace(cluster.address(server), cluster.address(other))
    with operator.start(f"exec {' '.join(LAB)} run -- psql -qAt '{uri}'") as locker:
        locker.stdin.write("BEGIN; LOCK commits;\n")
        locker.stdin.flush()
        waiting = "SELECT count(*) FROM pg_locks WHERE relation = 'commits'::regclass AND NOT granted"
        wait_until(lambda: cluster.ask(waiting) == [[SESSIONS]], "the sessions to wait", 60)
        cluster.lab("off", server)
        os.killpg(locker.pid, signal.SIGKILL)
    log.goes_on(20, patience_s=240)
    ((up,),) = cluster.ask("SELECT count(DISTINCT number) FROM commits WHERE length(payload) > 0")
    say(f"without {server} clients commit and read {up} rows; their longest pause so far is {log.longest_pause_s():.1f} s")
    cluster.lab("on", server)

    def is_whole():
        with operator.start(documented("ansible-playbook neon_services.cluster.verify")) as running:
            running.communicate(f"{_VAULT_PASSWORD}\n")
        return running.returncode == 0

    wait_until(is_whole, f"{server} to rejoin by itself", 300)


def recover(cluster, operator, first):
    """The old connection string and the old CA must do."""
    cluster.make_hosts(*_NEW_SERVERS)
    hosts = operator.directory / "inventory/hosts.yml"
    text = hosts.read_text().replace("  vars:\n", "  vars:\n    cluster_epoch: 2\n")
    for old, new in zip(SERVERS, _NEW_SERVERS, strict=True):
        text = text.replace(f'"{cluster.address(old)}"', f'"{cluster.address(new)}"')
    hosts.write_text(text)
    cluster.lab("off", *SERVERS)
    operator.run(documented("ansible-playbook neon_services.cluster.recover -i"))
    resolve(cluster, first.connection.read_text(), first, [*map(cluster.address, _NEW_SERVERS)])
    if cluster.ask("SELECT number FROM kept") != [[42]]:
        raise Failed("the recovered cluster lacks the row")
