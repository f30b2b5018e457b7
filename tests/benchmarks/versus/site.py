"""What both sides get: three lab hosts on throttled disks, and a fourth host with the S3 server."""

import os
import subprocess
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from debian_images.images import default_state
from neon_services.compute_agent.sizing import Machine
from tests.benchmarks.versus.clients import Login
from tests.harness.waiting import wait_until
from tests.stories.cluster import Cluster, Groups
from tests.stories.layouts import SERVERS

STORE = "store"
_V1, _V2 = Path("/sys/fs/cgroup/blkio"), Path("/sys/fs/cgroup/neon-lab")
#: The servers share the machine's memory, so both sides are sized for a third of it.
SERVER = Machine(Machine.this().cpus, Machine.this().memory_bytes // len(SERVERS))
_DISK_BYTES = 60 << 30  # sparse


@dataclass(frozen=True)
class Disk:
    """The limits of each server's disk, for reads and for writes. Zero means none."""

    iops: int
    megabytes: int


#: A common cloud volume, and a sixth of one, because two cores are a sixth of three small servers.
DISKS = {"fast": Disk(3000, 125), "slow": Disk(500, 21)}
UNLIMITED = Disk(0, 0)


class Site(Cluster):
    """Unlike those of a story, its hosts really sync, and their services see the machine's own number of cores."""

    def __init__(self, name: str, groups: Groups, packages: str) -> None:
        super().__init__(f"versus-{name}", groups | {"object_store": {STORE: {}}})
        self.variables |= {"mesh_network": "", "object_store_listen_address": "0.0.0.0"}
        for variable in ("proxy_floating_address", "projects_hostaddr"):
            del self.variables[variable]
        self._packages, self._devices, self._stack = packages, [], ExitStack()

    def __enter__(self):
        with ExitStack() as stack:
            super().__enter__()
            stack.callback(self.lab, "destroy")
            for server in SERVERS:
                self._devices.append(stack.enter_context(_mounted(self._home_of(server))))
            stack.callback(self.lab, "destroy")  # the hosts must be gone before their disks
            self.lab("up", *SERVERS, STORE, *self.image_options(self._packages))
            stack.callback(self.save_journals)
            stack.callback(self.throttle, UNLIMITED)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *failure) -> None:
        self._stack.close()

    @property
    def hosts(self) -> list[str]:
        return [*SERVERS, STORE]

    def _home_of(self, host: str) -> Path:
        return default_state() / "labs" / self.environment["LAB_NAME"] / "hosts" / host

    def shell(self, host: str, script: str, *arguments: str) -> str:
        return self.lab("exec", host, "--", "sh", "-ec", script, "sh", *arguments)

    def write(self, host: str, path: str, text: str) -> None:
        self.shell(host, 'mkdir -p "${1%/*}"; printf %s "$2" > "$1"', path, text)

    def throttle(self, disk: Disk) -> None:
        limits = {"iops": disk.iops, "bps": disk.megabytes << 20}
        for device in self._devices:
            number = (device / "dev").read_text().strip()
            for way in ("read", "write"):
                for unit, limit in limits.items():
                    if _V1.exists():
                        (_V1 / f"blkio.throttle.{way}_{unit}_device").write_text(f"{number} {limit}")
                    else:
                        (_V2.parent / "cgroup.subtree_control").write_text("+io")
                        (_V2 / "io.max").write_text(f"{number} {way[0]}{unit}={limit or 'max'}")
        # Discards keep the images small, but the throttle counts them as writes of their whole size.
        for home in map(self._home_of, SERVERS):
            subprocess.run(["mount", "-o", f"remount,{'no' if disk.iops else ''}discard", home], check=True)
            if not disk.iops:
                subprocess.run(["fstrim", home], check=True)

    def rest(self) -> None:
        """Lift the limits, and wait until the hosts have finished what earlier work has left."""
        self.throttle(UNLIMITED)
        _wait_until_quiet()

    def upkeep(self, login: Login) -> Counter[str]:
        """Count the periodic jobs so far, to show that a run has paid for them."""
        return Counter(checkpoints=login.sql("SELECT num_timed + num_requested FROM pg_stat_checkpointer")[0][0])

    def written(self) -> list[tuple[int, int]]:
        """Return the number of writes and their bytes so far, for each server's disk."""
        return [(int(stat[4]), 512 * int(stat[6])) for stat in ((one / "stat").read_text().split() for one in self._devices)]

    @contextmanager
    def as_client(self):
        """Within the block, this thread and its child processes reach the lab's hosts, and nothing else."""
        with open("/proc/thread-self/ns/net") as ours, open(f"/run/netns/lab-{self.environment['LAB_NAME']}") as labs:
            os.setns(labs, os.CLONE_NEWNET)
            try:
                for setting in Path("/proc/sys/net/bridge").glob(
                    "bridge-nf-call-*"
                ):  # a real switch costs the hosts no CPU time
                    setting.write_text("0")
                yield
            finally:
                os.setns(ours, os.CLONE_NEWNET)


def cpu_seconds() -> Counter[str]:
    """Return the CPU time so far by the names of programs, with that of their ended children, and the machine's idle time."""
    ticks = Counter(idle=sum(map(int, Path("/proc/stat").read_text().split()[4:6])))
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(FileNotFoundError, ProcessLookupError):  # its parent has its time now
            name, _, rest = stat.read_text().partition("(")[2].rpartition(")")
            name = "clients" if int(stat.parent.name) == os.getpid() else name.partition("/")[0]
            ticks[name] += sum(map(int, rest.split()[11:15]))
    return Counter({name: count / os.sysconf("SC_CLK_TCK") for name, count in ticks.items()})


def _wait_until_quiet() -> None:
    """Wait until compaction, uploads and writeback have ended, and the machine is idle for three quarters of two seconds."""

    def ticks() -> list[int]:
        return [int(word) for word in Path("/proc/stat").read_text().split()[1:9]]

    def is_quiet() -> bool:
        before = ticks()
        os.sync()
        time.sleep(2)
        spent = [now - was for now, was in zip(ticks(), before, strict=True)]
        return spent[3] > 0.75 * sum(spent)

    wait_until(is_quiet, "a quiet machine", 1200)


@contextmanager
def _attached(file: str):
    """Yield the directory in /sys of a new loop device."""
    device = subprocess.check_output(["losetup", "--find", "--show", "--direct-io=on", file], text=True).strip()
    cache = Path("/sys/block", Path(device).name, "queue/write_cache")
    try:
        cache.write_text("write through")  # as on a cloud volume, a sync is one operation, and not a write and a flush
        yield cache.parents[1]
    finally:
        cache.write_text("write back")
        subprocess.run(["losetup", "--detach", device], check=True)


@contextmanager
def _mounted(directory: Path):
    """Mount a new disk, and yield the directory in /sys of the device that is to be throttled.

    The throttle's own queue has no limit, so a sync would wait behind all writeback. A second device above it has the queue
    of a real disk, which merges requests and holds writeback back.
    """
    directory.mkdir(parents=True)
    with ExitStack() as stack:
        with tempfile.NamedTemporaryFile(dir=default_state()) as image:
            image.truncate(_DISK_BYTES)
            throttled = stack.enter_context(_attached(image.name))
        device = f"/dev/{stack.enter_context(_attached(f'/dev/{throttled.name}')).name}"
        subprocess.run(["mkfs.ext4", "-q", "-N", "200000", "-E", "nodiscard,lazy_journal_init=1", device], check=True)
        subprocess.run(["mount", "-o", "noinit_itable,discard", device, directory], check=True)
        stack.callback(subprocess.run, ["umount", directory], check=True)
        yield throttled
