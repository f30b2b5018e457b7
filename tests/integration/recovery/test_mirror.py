"""A mirror and encryption with real processes: the site and its bucket are lost, or the bucket is destroyed by mistake."""

import asyncio
import json
import re
import subprocess
import time
from datetime import UTC, datetime

import psycopg
import pytest

from neon_services.ground.lsn import parse_lsn
from neon_services.local import services
from neon_services.local.processes import AS_USER, SCRIPTS
from tests.harness.manual import documented
from tests.harness.manual.shell import Shell
from tests.harness.waiting import wait_until
from tests.releases import RELEASES, released_python
from tests.support.control_plane_support import Project, running_whole
from tests.support.mirror_support import PATIENCE_S, Mirrored, mirrored, newest_manifest, start_mirror, stored

pytestmark = [pytest.mark.postgres, pytest.mark.cluster, pytest.mark.own_cluster]

MARKER = "marker-7f3a9c"


def with_marker(paths):
    return [path for path in paths if MARKER.encode() in path.read_bytes()]


def admin_status(whole):
    command = [
        SCRIPTS / "neon-admin",
        "--control-plane",
        whole.control.url,
        "--signing-key",
        whole.tokens.signing_key,
        "status",
    ]
    return subprocess.run(command, capture_output=True, text=True).stdout


def fill(project):
    project.query(f"create table t as select i, '{MARKER}' || md5(i::text) as text from generate_series(1, 200000) i")


def digest(project, branch=None):
    return project.query("select count(*), sum(hashtext(text)) from t", branch)


def test_an_encrypted_site_and_its_bucket_vanish():
    with running_whole("mirror-site", kind=Mirrored, encrypt=True) as whole:
        shop, purged = Project(whole, MARKER), Project(whole, "purged")
        assert "the mirror is down" in admin_status(whole)
        start_mirror(whole)
        fill(shop)
        child = shop.make_branch("child")
        shop.query("delete from t where i % 3 = 0", child)
        role = shop.api("POST", f"{shop.path}/branches/{child}/roles", {"role": {"name": "reader"}})["role"]
        key = shop.api("POST", "/api_keys", {"key_name": MARKER})["key"]
        expected = digest(shop), digest(shop, child)

        tenant = stored(whole, purged).tenant
        assert list((whole.base / "remote/keys" / tenant).iterdir())
        purged.api("DELETE", purged.path)
        whole.control.operate("DELETE", purged.path.replace("/projects/", "/project/"))
        wait_until(lambda: not (whole.base / "remote/keys" / tenant).exists(), "the key to be destroyed", PATIENCE_S)

        mirrored(whole, shop, shop.main, child)
        wait_until(lambda: "Healthy." in admin_status(whole), "a healthy status", PATIENCE_S)
        assert re.search(r"The mirror is \d+ s behind the bucket.\nThe bucket is encrypted", admin_status(whole))
        whole.kill_site()
        assert with_marker(path for path in (whole.base / "safekeeper1").rglob("0*") if path.is_file())
        assert not with_marker([*whole.bucket_files(), *filter(lambda p: p.is_file(), (whole.base / "second-site").rglob("*"))])
        assert "is intact" in whole.run_mirror("verify", whole.mirror_option)
        storage = {"mirror": whole.mirror_option.removeprefix("--mirror="), "encrypted": True}
        shell = Shell(whole.base / "operator", NEON_ADMIN_STORAGE=json.dumps(storage))
        assert "is intact" in shell.run(documented("sudo neon-admin mirror verify"))
        assert "restore points from" in shell.run(documented("sudo neon-admin mirror points"))
        assert "keys fit root key" in shell.run(documented("sudo neon-admin encryption-keys check"))

        report, _ = whole.recover_from_mirror()
        assert "2 branches" in report
        assert (digest(shop), digest(shop, child)) == expected
        with psycopg.connect(shop.uri(child), user="reader", password=role["password"]) as session:
            assert session.execute("select current_user").fetchone() == ("reader",)
        assert services.http("GET", f"{whole.control.url}/api/v2{shop.path}", token=key)["project"]["name"] == MARKER
        shop.query("insert into t values (0, 'after')")
        scrubber = [SCRIPTS / "storage_scrubber", *whole.site_options()[1:]]
        assert "everything is intact" in subprocess.run(scrubber, capture_output=True, text=True, **AS_USER).stdout

        whole.control.process.kill()
        (whole.base / services.ROOT_KEY).write_text("0" * 64)
        refused = subprocess.run(whole.control.process.argv, capture_output=True, text=True, cwd="/", **AS_USER)
        assert refused.returncode and "wrong root key" in refused.stderr


@pytest.mark.parametrize("disaster", ["wipe_bucket", "overwrite_bucket"])
def test_a_destroyed_bucket_is_restored_to_a_time_before(disaster):
    with running_whole("mirror-wipe", kind=Mirrored) as whole:
        shop = Project(whole, "shop")
        start_mirror(whole)
        shop.query("create table t as select i, md5(i::text) as text from generate_series(1, 1000) i")
        expected, good_at = digest(shop), mirrored(whole, shop, shop.main)
        shop.query("truncate t")
        later = shop.make_branch("later")
        mirrored(whole, shop, shop.main, later)
        timeline = stored(whole, shop).branches[shop.main].timeline
        end_lsn = asyncio.run(newest_manifest(whole, shop))[1].timelines[timeline].end_lsn
        wait_until(lambda: whole.noted(shop.path, shop.main) >= end_lsn, "a note of the commits", PATIENCE_S)
        noted_at = time.time()
        wait_until(lambda: whole.mirror_status()["lag_s"] < time.time() - noted_at, "the note's copy", PATIENCE_S)
        whole.kill_site()
        if disaster == "wipe_bucket":
            for path in whole.bucket_files():
                path.unlink()
        else:
            whole.overwrite_bucket()
        wait_until(lambda: "control log" in json.dumps(whole.mirror_status()["problems"]), "the mirror to notice", PATIENCE_S)

        report, recovered = whole.recover_from_mirror(f"--time={datetime.fromtimestamp(good_at + 0.001, UTC).isoformat()}")
        assert "shop/later: lost: it was created after the restore point" in report
        (main,) = recovered["branches"]
        assert main["lost_bytes"] > 0 and parse_lsn(main["noted_lsn"]) >= end_lsn
        assert digest(shop) == expected


@pytest.mark.parametrize("version", ["0.4.0", "0.5.0", "0.6.0", "0.7.0"])
def test_the_mirror_of_a_release_is_continued(version):
    with running_whole("mirror-old", kind=Mirrored) as whole:
        shop, program = Project(whole, "shop"), whole.mirror.argv[0]
        whole.mirror.argv[0] = str(released_python(RELEASES[version]).with_name("neon-mirror"))
        start_mirror(whole)
        # These releases cannot read a timeline's first segment from today's safekeepers until it is full.
        shop.query("select pg_logical_emit_message(true, 'filler', repeat('x', 16 << 20))")
        shop.query("create table t as select i, md5(i::text) as text from generate_series(1, 1000) i")
        early = f"--time={datetime.fromtimestamp(mirrored(whole, shop, shop.main) + 0.001, UTC).isoformat()}"
        during_upgrade = shop.make_branch("during the upgrade")
        shop.query("delete from t where i > 10", during_upgrade)
        wait_until(lambda: any("_skip" in path.name for path in whole.bucket_files()), "the branch's WAL", PATIENCE_S)
        whole.mirror.kill()
        whole.mirror.argv[0] = program
        start_mirror(whole)
        shop.query("delete from t where i % 3 = 0")
        mirrored(whole, shop, shop.main, during_upgrade)
        expected = digest(shop)
        assert "is intact" in whole.run_mirror("verify", whole.mirror_option, early)
        whole.kill_site()
        whole.recover_from_mirror()
        assert digest(shop) == expected
        assert shop.query("select count(*) from t", during_upgrade) == [(10,)]
