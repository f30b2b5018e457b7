"""S3 keys, tokens, the certificate and the password of clients change, one after another, while they work."""

import re
import shutil
import time
from collections.abc import Callable
from functools import partial

from tests.stories.cluster import Cluster, Failed, Log, say
from tests.stories.deployed import start_deployed
from tests.stories.layouts import TWO_PROXIES

_HOSTS = ("one", "two", "three")


def rotate(name: str, *steps: Callable[[Cluster, Log], None]) -> None:
    with Cluster(f"secrets-{name}", TWO_PROXIES) as cluster:
        start_deployed(cluster)
        with cluster.clients() as log:
            log.goes_on()
            for step in steps:
                step(cluster, log)
                log.goes_on()
        log.judge(cluster)


def change_s3_keys(cluster: Cluster, log: Log) -> None:
    say("other S3 keys; the old ones are good until all services have the new ones")
    former = {cluster.variables["remote_storage_access_key"]: cluster.variables["remote_storage_secret_key"]}
    cluster.variables |= {
        "remote_storage_access_key": "NEONOTHERACCESS",
        "remote_storage_secret_key": "another-test-value",
        "object_store_more_keys": former,
    }
    cluster.play("site.yml")
    log.goes_on()
    cluster.variables["object_store_more_keys"] = {}
    cluster.play("site.yml")


def change_tokens(cluster: Cluster, _: Log) -> None:
    say("other tokens")
    cluster.variables["cluster_token_epoch"] = 2
    cluster.play("site.yml")


def change_certificate(cluster: Cluster, _: Log) -> None:
    say("another certificate, because the private authority is lost")
    before = certificate(cluster)
    shutil.rmtree(cluster.home / "certificate")
    cluster.play("site.yml", fails_with="lacks the private CA that clients trust")
    for host in _HOSTS:
        cluster.lab("exec", host, "--", "sh", "-c", "rm -f /etc/neon/endpoints-*.crt")
    cluster.play("site.yml")
    deadline = time.monotonic() + 300
    while certificate(cluster) == before:  # services look for a new one every minute
        if time.monotonic() > deadline:
            raise Failed("clients still get the old certificate")
        time.sleep(1)


def replace_stolen_secret(cluster: Cluster, _: Log) -> None:
    """As docs/operate/tokens.md says; at first the operator takes the wrong variable."""
    say("another secret for tokens")
    for host in _HOSTS:
        cluster.lab("exec", host, "--", "rm", "/etc/neon/tokens/keys.pem")
    cluster.play("site.yml", "-e", f"control_plane_password_key={'a' * 64}", fails_with="does not match the inventory")
    cluster.variables["cluster_token_secret"] = "a" * 64
    cluster.play("site.yml")
    for host in _HOSTS:
        cluster.lab("exec", host, "--", "test", "!", "-e", "/etc/neon/tokens/keys.pem.open")


def certificate(cluster: Cluster) -> str:
    """What a proxy shows to clients."""
    address = cluster.connection.read_text().strip().partition("hostaddr=")[2]
    return cluster.lab(
        "run", "--", "sh", "-c", f"openssl s_client -starttls postgres -connect {address}:5432 < /dev/null | openssl x509"
    )


_RESET = """
import json, subprocess, urllib.request
mesh = json.loads(subprocess.check_output(["ip", "-json", "-4", "address", "show", "neon"]))[0]["addr_info"][0]["local"]
def ask(method, path):
    headers = {"Authorization": "Bearer " + open("/etc/neon/ansible-api.key").read().strip()}
    request = urllib.request.Request(f"http://{mesh}:1234/api/v2{path}", method=method, headers=headers)
    return json.load(urllib.request.urlopen(request))
project = "/projects/" + ask("GET", "/projects")["projects"][0]["id"]
branch = next(branch["id"] for branch in ask("GET", project + "/branches")["branches"] if branch["default"])
print(ask("POST", f"{project}/branches/{branch}/roles/neondb_owner/reset_password")["role"]["password"])
"""


def reset_password(cluster: Cluster, _: Log) -> None:
    """Sessions go on; who connects from now on needs the new one."""
    say("another password")
    uri = cluster.connection.read_text()
    password = cluster.lab("exec", "one", "--", "/usr/bin/python3", "-c", _RESET).strip()
    cluster.connection.write_text(re.sub(r"(?<=:)[^:@]+(?=@)", password, uri, count=1))


PARTS = {
    "secrets-s3": partial(rotate, "s3", change_s3_keys),
    "secrets-tokens": partial(rotate, "tokens", change_tokens, replace_stolen_secret, reset_password),
    "secrets-certificate": partial(rotate, "certificate", change_certificate),
}
