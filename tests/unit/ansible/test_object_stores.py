"""Preflight and the bucket's module against object stores that differ from AWS, or keys that may do less."""

import json
import os
import shlex
import subprocess
import sys
from pathlib import Path

import boto3
import pytest
from ansible.parsing.dataloader import DataLoader
from ansible.template import Templar, trust_as_template

from neon_services.ground.remote_storage import S3Storage
from neon_services.local.certificates import Authority
from neon_services.storage_scrubber.probe import Unfit, probe
from tests.harness.s3_store import running_store, slow_bucket
from tests.support.cluster import free_port
from tests.unit.ansible.conftest import ROOT


@pytest.fixture(autouse=True)
def no_instance_metadata(monkeypatch):
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")


@pytest.fixture
def store():
    with running_store() as server:
        server.latency_s = 0.005
        yield server


def settings(store, prefix):
    return {"endpoint": store.url, "region": "r", "bucket": "b", "prefix": prefix, "access_key": "A", "secret_key": "S"}


@pytest.mark.parametrize(("prefix", "usable"), [("ours", True), ("/ours/", True), ("theirs", False), ("", False)])
def test_keys_may_be_limited_to_the_prefix(load, store, prefix, usable):
    store.listable = "ours/"
    assert (load("module_utils/neon_s3.py").examine(settings(store, prefix)) is None) == usable
    module = load("library/s3_bucket.py")
    client = boto3.client("s3", region_name="r", endpoint_url=store.url, aws_access_key_id="A", aws_secret_access_key="S")
    assert module.look(client, "b", 0, prefix) == (module.PRESENT if usable else module.FORBIDDEN)
    assert store.objects == {}


@pytest.mark.parametrize("conditions", ["refuse", "overlook"])
def test_a_store_without_conditional_writes_is_named_as_such(load, store, conditions):
    store.conditions = conditions
    fault, repair = load("module_utils/neon_s3.py").examine(settings(store, "ours"))
    assert "If-None-Match" in fault and repair.startswith("use a store that supports conditional writes")


def test_preflight_waits_for_a_store_that_takes_one_write_a_second_to_a_key(load, store):
    store.write_interval_s = 1.0
    assert load("module_utils/neon_s3.py").examine(settings(store, "ours")) is None
    assert store.throttled and store.objects == {}


@pytest.fixture
def private(tmp_path):
    """A store with a private CA, whose certificate is ``ca``."""
    authority = Authority(tmp_path)
    authority.install(tmp_path)
    with running_store((tmp_path / "server.crt", tmp_path / "server.key")) as server:
        server.ca, server.latency_s = authority.ca_file.read_text(), 0.005
        yield server


def test_preflight_with_a_private_ca(load, private):
    s3, plain = load("module_utils/neon_s3.py"), settings(private, "ours")
    assert "remote_storage_ca_certificate" in s3.examine(plain)[1]
    assert "not a PEM certificate" in s3.examine(plain | {"ca_certificate": "/etc/ca.pem"})[0]
    trusting = plain | {"ca_certificate": private.ca}
    assert s3.examine(trusting) is None
    assert s3.fetch(trusting, "cluster.json") == b"" and not s3.has_pages(trusting)


def printing(**keys):
    return shlex.join(["echo", json.dumps({"Version": 1, **keys})])


def test_preflight_with_temporary_credentials(load, store):
    s3, plain = load("module_utils/neon_s3.py"), settings(store, "ours")
    store.sessions = {"A": "token", "P": "of the process"}
    assert s3.examine(plain)
    assert s3.examine(plain | {"session_token": "token"}) is None
    assert "session token" in s3.examine(plain | {"access_key": "expired", "session_token": "token"})[0]
    process = printing(AccessKeyId="P", SecretAccessKey="S", SessionToken="of the process")
    assert s3.examine(plain | {"credential_process": process}) is None
    for command in ("/no/such/program", "false", "echo 'open", "true\ntrue", printing(SecretAccessKey="never shown")):
        fault, repair = s3.examine(plain | {"credential_process": command})
        assert "remote_storage_credential_process" in repair and "never shown" not in fault


@pytest.mark.long
@pytest.mark.parametrize(
    ("quirk", "value", "said"),
    [
        ("denied", {"DeleteObjects"}, "in one request failed.*s3:DeleteObject"),
        ("denied", {"CreateMultipartUpload"}, "a multipart upload failed"),
        ("denied", {"GetObject"}, "reading a missing object failed.*404"),
        ("ranges", False, "reading a range failed"),
        ("conditions", "overlook", "a conditional write failed"),
        ("conditions", "refuse", "a conditional write failed"),
        ("writable", "theirs/", "writing failed.*s3:PutObject"),
        ("listable", "theirs/", "listing failed.*s3:ListBucket"),
    ],
)
async def test_the_probe_names_what_a_store_cannot_do(quirk, value, said):
    async with slow_bucket() as (store, storage):
        setattr(store, quirk, value)
        with pytest.raises(Unfit, match=said):
            await probe(storage)
        assert store.objects == {} or value == {"DeleteObjects"}


async def test_the_probe_only_warns_when_uploads_cannot_be_aborted():
    async with slow_bucket() as (store, storage):
        store.denied = {"ListMultipartUploads"}
        (warning,) = await probe(storage)
        assert "lifecycle rule" in warning


def run_module(tmp_path, module="s3_bucket", **arguments):
    """The module as Ansible starts it on a host, with this Python, which has the release."""
    (tmp_path / "arguments.json").write_text(json.dumps({"ANSIBLE_MODULE_ARGS": arguments}))
    start = (
        "import ansible.module_utils, ansible.modules, runpy;"
        f"ansible.module_utils.__path__.append({str(ROOT / 'module_utils')!r});"
        f"ansible.modules.__path__.append({str(ROOT / 'library')!r});"
        f"runpy.run_module('ansible.modules.{module}', run_name='__main__')"
    )
    done = subprocess.run([sys.executable, "-c", start, tmp_path / "arguments.json"], capture_output=True, text=True)
    assert done.stdout, done.stderr
    return json.loads(done.stdout)


@pytest.mark.long
def test_the_module_proves_a_store_with_every_quirk_at_once(tmp_path, private):
    private.listable = private.writable = "ours/"
    private.write_interval_s, private.sessions = 1.0, {"P": "token"}
    process = printing(AccessKeyId="P", SecretAccessKey="S", SessionToken="token")
    arguments = settings(private, "ours") | {"access_key": "", "secret_key": ""}
    arguments |= {"credential_process": process, "ca_certificate": private.ca}
    assert not run_module(tmp_path, **arguments, _ansible_check_mode=True)["probed"] and not private.bytes_in
    first = run_module(tmp_path, **arguments)
    assert first.get("changed") and first["probed"], first
    assert private.requests["CompleteMultipartUpload"] == private.requests["DeleteObjects"] == 1
    assert set(private.objects) == {"/b/ours/cluster.json", "/b/ours/cluster_epoch"}
    private.write_interval_s = 0
    assert run_module(tmp_path, **arguments)["changed"] is False
    private.denied = {"DeleteObjects"}
    assert "the services cannot use bucket b: deleting" in run_module(tmp_path, **arguments)["msg"]


@pytest.mark.long
def test_the_checks_ignore_the_http_proxy_of_the_login(tmp_path, store, monkeypatch):
    """No unit gets that proxy, so a check that took it would say nothing about the services."""
    monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{free_port()}")
    for name in ("no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    ours = settings(store, "ours")
    host = {"asked_at": 0, "releases": [], "ports": {}, "config_dir": str(tmp_path), "user": "nobody", "firewall": False}
    assert "object store" not in str(run_module(tmp_path, "neon_preflight", **host, store=ours)["faults"])
    assert store.requests["PutObject"]
    assert run_module(tmp_path, **ours).get("probed")


def test_the_checks_take_the_http_proxy_that_systemd_gives_every_service(load, tmp_path, monkeypatch):
    systemctl = tmp_path / "systemctl"
    systemctl.write_text(f"#!/bin/sh\necho '{json.dumps({'PATH': '/bin', 'https_proxy': 'http://127.0.0.1:2'})}'\n")
    systemctl.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(os, "environ", {"PATH": str(tmp_path), "HTTPS_PROXY": "http://127.0.0.1:1", "no_proxy": "*"})
    load("module_utils/neon_s3.py").use_proxies_of_services(systemd=tmp_path)
    assert os.environ == {"PATH": str(tmp_path), "https_proxy": "http://127.0.0.1:2"}


@pytest.mark.parametrize("kind", ["session_token", "credential_process"])
async def test_the_services_reach_the_store_with_what_the_role_gives_them(tmp_path, private, monkeypatch, kind):
    private.sessions = {"A": "token"}
    variables = {"cluster_config_dir": str(tmp_path), "cluster_user": "neon", "cluster_epoch": 1}
    variables |= {"remote_storage_ca_certificate": private.ca}
    if kind == "session_token":
        variables |= {
            "remote_storage_access_key": "A",
            "remote_storage_secret_key": "S",
            "remote_storage_session_token": "token",
        }
    else:
        variables["remote_storage_credential_process"] = printing(AccessKeyId="A", SecretAccessKey="S", SessionToken="token")
    given = rendered("[remote_storage_files, remote_storage_environment]", variables)
    for file in given[0]:
        Path(file["path"]).write_text(file["content"])
    for name in [name for name in os.environ if name.startswith("AWS_") and name != "AWS_EC2_METADATA_DISABLED"]:
        monkeypatch.delenv(name)
    for line in given[1]:
        monkeypatch.setenv(*line.split("=", 1))
    storage = S3Storage(bucket="b", region="r", endpoint=private.url)
    await storage.put("object", b"content")
    assert private.objects == {"/b/object": b"content"}
    await storage.close()


def rendered(expression, variables):
    """An expression of the role's variables, by Ansible's own templating."""
    loader, role = DataLoader(), {}
    for kind in ("defaults", "vars"):
        role |= loader.load_from_file(str(ROOT / f"roles/remote_storage/{kind}/main.yml"), trusted_as_template=True)
    return Templar(loader, role | variables).evaluate_expression(trust_as_template(expression))
