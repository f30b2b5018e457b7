"""The evidence for the table in docs/operate/object-storage.md."""

import asyncio
import contextlib
import json
import re
import secrets
import socket

import boto3
import pytest

from module_utils.neon_s3 import examine
from neon_services.control_plane.state.log import ControlLog, Undecided
from neon_services.control_plane.state.people import ApiKey
from neon_services.ground.remote_storage import S3Storage
from neon_services.local import services
from neon_services.local.processes import REPOSITORY
from neon_services.storage_scrubber.probe import probe
from tests.harness.ports import free_port
from tests.harness.waiting import wait_until
from tests.stores import servers
from tests.support.control_plane_support import Project, running_whole
from tests.support.mirror_support import Mirrored, mirrored, start_mirror

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]


class Bucket:
    def __init__(self, kind, url):
        self.kind, self.url, self.name = kind, url, f"b{secrets.token_hex(6)}"
        self.client = boto3.Session().client("s3", endpoint_url=url, region_name="us-east-1")
        self.client.create_bucket(Bucket=self.name)

    def open(self):
        return S3Storage(bucket=self.name, region="us-east-1", endpoint=self.url, prefix="production")

    def option(self, prefix):
        return f"{{bucket_name='{self.name}', bucket_region='us-east-1', endpoint='{self.url}', prefix_in_bucket='{prefix}'}}"

    def keep_versions(self):
        self.client.put_bucket_versioning(Bucket=self.name, VersioningConfiguration={"Status": "Enabled"})


def listens(port):
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


@pytest.fixture(scope="module", params=["minio", "ceph"])
def server(request, tmp_path_factory):
    with contextlib.ExitStack() as stack:
        getattr(servers, request.param)(stack, tmp_path_factory.mktemp(request.param), port := free_port())
        wait_until(lambda: listens(port), "the store", 120)
        yield request.param, f"http://127.0.0.1:{port}"


@pytest.fixture
def bucket(server, monkeypatch):
    for name, value in servers.CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    return Bucket(*server)


async def add_key(control, name):
    await control.decide(name, lambda state: state.api_keys.update({name: ApiKey(name, "", 0)}), alone=True)


async def test_it_accepts_the_signature_of_a_range_request_without_the_client(bucket):
    await (storage := bucket.open()).put(key := "a b/ü+%~", b"content")
    storage._client.get_object = None
    assert await storage.get(key, 1, 4) == b"ont"


async def test_it_passes_the_checks_of_a_deployment(bucket):
    settings = {"endpoint": bucket.url, "region": "us-east-1", "bucket": bucket.name, "prefix": "production"}
    assert examine(settings | {"access_key": servers.KEY, "secret_key": servers.KEY}) is None
    await probe(storage := bucket.open())
    for key in ("a/1", "a/1_x", "a/2", "a/2_x", "b"):
        await storage.put_once(key, b"content")
    await storage.delete(["absent"])
    assert await storage.list_keys_after("a/", "a/1~") == ["a/2", "a/2_x"]
    assert await storage.list_keys_after("a/", "a/") == await storage.list_keys("a/")
    assert (await storage.get("b", 6, 9), await storage.get("b", 7, 8)) == (b"t", b"")


@pytest.mark.parametrize("versioned", [False, True])
async def test_racing_control_planes_lose_no_decision(bucket, versioned):
    planes = [ControlLog(bucket.open(), writer=name) for name in "abc"]
    for number, plane in enumerate(planes):
        await add_key(plane, f"first {number}")
    if versioned:
        bucket.keep_versions()
    answers = await asyncio.gather(*(add_key(planes[i % 3], str(i)) for i in range(30)), return_exceptions=True)
    confirmed = {str(i) for i, answer in enumerate(answers) if answer is None}
    assert confirmed <= (await ControlLog(bucket.open(), writer="reader").read()).api_keys.keys()
    assert len(confirmed) == 30 or (versioned and bucket.kind == "ceph" and all(isinstance(one, Undecided) for one in answers))


def test_a_cluster_is_recovered_from_its_mirror(bucket, monkeypatch):
    if bucket.kind == "minio":
        bucket.keep_versions()
        rules = re.search(r'\{\s*"Rules".*?\n\}', (REPOSITORY / "docs/operate/object-storage.md").read_text(), re.DOTALL)[0]
        bucket.client.put_bucket_lifecycle_configuration(Bucket=bucket.name, LifecycleConfiguration=json.loads(rules))
    storage = bucket.open()
    monkeypatch.setattr(services, "bucket_option", lambda _, name="remote": bucket.option(f"production/{name}"))
    monkeypatch.setattr(Mirrored, "mirror_option", f"--mirror={bucket.option('mirror')}")
    monkeypatch.setattr(Mirrored, "wipe_bucket", lambda _: asyncio.run(storage.delete(asyncio.run(storage.list_keys("")))))
    with running_whole("stores", kind=Mirrored, environment=servers.CREDENTIALS) as whole:
        shop = Project(whole, "shop")
        start_mirror(whole)
        for statement in ("create table t as select generate_series(1, 400000) i", "delete from t where i < 9"):
            shop.query(statement)
            mirrored(whole, shop, shop.main)
        whole.kill_site()
        whole.recover_from_mirror()
        assert shop.query("select min(i), count(*) from t") == [(9, 399992)]
