"""A mirror beside the whole system on loopback, and the loss of the site."""

import asyncio
import contextlib
import json
import secrets
import shutil
import subprocess
import time

from neon_services.control_plane.state.log import ControlLog
from neon_services.ground.lsn import parse_lsn
from neon_services.ground.remote_storage import open_remote_storage, parse_remote_storage_option
from neon_services.local import services
from neon_services.local.processes import AS_USER, SCRIPTS, Process, kill, make_directory
from neon_services.mirror.formats import Manifest
from neon_services.mirror.restore import choose_point
from neon_services.mirror.store import Store
from tests.harness.waiting import wait_until
from tests.support.cluster import descendants, free_port
from tests.support.control_plane_support import Whole

PATIENCE_S = 180


class Mirrored(Whole):
    """With the default intervals of uploads. ``mirror`` is not started."""

    def __init__(self, base, encrypt=False, environment=()):
        make_directory(base)
        if encrypt:
            services.make_root_key(base)
        super().__init__(base)
        for member in self.safekeepers:
            at = member.process.argv.index("--partial-backup-timeout")
            del member.process.argv[at : at + 2]
        port = free_port()
        self.mirror_url = f"http://127.0.0.1:{port}"
        argv = [str(SCRIPTS / "neon-mirror"), "run", self.mirror_option, *self.site_options(), f"--listen=127.0.0.1:{port}"]
        self.mirror = Process("mirror", argv, base / "mirror")
        self.control.process.argv += ["--mirror-url", self.mirror_url]
        for process in (*self.services, self.control.process, self.mirror):
            process.environment.update(environment)

    @property
    def mirror_option(self):
        root_key = self.base / services.ROOT_KEY
        encryption = f", encryption = {{ root_keys_file = {json.dumps(str(root_key))} }}" if root_key.exists() else ""
        return f"--mirror={{ local_path = {json.dumps(str(self.base / 'second-site'))}{encryption} }}"

    def site_options(self):
        parts = {"control": "remote", "pages": "remote", "wal": "remote-wal"}
        return [f"--{part}={services.bucket_option(self.base, name)}" for part, name in parts.items()]

    def bucket_files(self):
        return [path for name in ("remote", "remote-wal") for path in (self.base / name).rglob("*") if path.is_file()]

    def run_mirror(self, *arguments):
        """What it prints."""
        done = subprocess.run([SCRIPTS / "neon-mirror", *arguments], capture_output=True, text=True, cwd="/", **AS_USER)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def mirror_status(self):
        return services.http("GET", f"{self.mirror_url}/status")

    def kill_site(self):
        processes = [*self.services, self.control.agent, self.control.proxy, self.control.process]
        kill([pid for process in processes for pid in (process.popen.pid, *descendants(process.popen.pid))])
        for process in processes:
            process.kill()

    def wipe_disks(self):
        for process in (*self.services, self.control.agent):
            shutil.rmtree(process.directory)
        for copy in self.control.process.directory.glob("control-log-*"):  # the password key is in the inventory
            copy.unlink()

    def wipe_bucket(self):
        for name in ("remote", "remote-wal"):
            shutil.rmtree(self.base / name)

    def overwrite_bucket(self):
        for path in self.bucket_files():
            with contextlib.suppress(FileNotFoundError), path.open("r+b") as file:
                file.write(secrets.token_bytes(path.stat().st_size))

    def recover(self):
        """On empty disks; what is kept of each branch."""
        self.start()
        return self.control.operate("POST", "/recover", {}, timeout=300)

    def recover_from_mirror(self, *options):
        """The reports of the restore and of the recovery."""
        self.mirror.kill()
        self.wipe_disks()
        self.wipe_bucket()
        return self.run_mirror("restore", self.mirror_option, *self.site_options(), *options), self.recover()

    def close(self):
        if self.mirror.popen is not None:
            self.mirror.kill()
        super().close()

    def logs(self):
        return super().logs() + (f"\n--- mirror\n{self.mirror.tail(25)}" if self.mirror.popen else "")


def opened(option):
    return open_remote_storage(parse_remote_storage_option(option))


def state(whole):
    return asyncio.run(ControlLog(opened(services.bucket_option(whole.base)), writer="tests").read())


def stored(whole, project):
    return state(whole).projects[project.path.rpartition("/")[2]]


async def newest_manifest(whole, project):
    store = Store(opened(whole.mirror_option.removeprefix("--mirror=")))
    point = await choose_point(store, None) if await store.numbers() else None
    blob = point and point.projects.get(project.path.rpartition("/")[2])
    return blob and (point.at, await store.load(blob, Manifest))


def mirrored(whole, project, *branches):
    """Wait until a point has the branches as they are now; its time."""
    lsns = {
        stored(whole, project).branches[i].timeline: parse_lsn(project.query("select pg_current_wal_flush_lsn()", i)[0][0])
        for i in branches
    }
    began = time.time()

    def has_all():
        _, manifest = asyncio.run(newest_manifest(whole, project)) or (0, None)
        found = manifest and all(i in manifest.timelines and manifest.timelines[i].end_lsn >= lsn for i, lsn in lsns.items())
        return found and whole.mirror_status()["lag_s"] < time.time() - began and whole.mirror_status()["newest_point"]

    return wait_until(has_all, "the mirror to have the commits", PATIENCE_S)


def start_mirror(whole):
    whole.mirror.argv += ["--interval=1s"]
    whole.mirror.start()
    services.wait_ready(whole.mirror, f"{whole.mirror_url}/status")
