"""``neon-local`` starts by itself after a power cut at any moment, with every acknowledged commit.

The cut is ext4's shutdown without a flush of its journal, on a loop device: what was not synced is lost.
"""

import fcntl
import os
import random
import struct
import subprocess
import time

import pytest

from neon_services.local.processes import end_leftovers
from tests.harness import seeds
from tests.harness.waiting import wait_until
from tests.support.local_support import Local, execute, local  # noqa: F401 - a fixture

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]

_EXT4_IOC_SHUTDOWN, _NO_LOG_FLUSH, _LOOP_MAJOR = 0x8004587D, 2, 7


class Machine:
    """neon-local on a disk of its own."""

    def __init__(self, base):
        self._image, self._disk = base / "image", base / "disk"
        self._disk.mkdir()
        subprocess.run(["mkfs.ext4", "-q", self._image, "4G"], check=True, capture_output=True)
        self.local = Local(self._disk / "data")
        self.local.output = base / "output"

    def power_on(self):
        subprocess.run(["mount", "-o", "loop", self._image, self._disk], check=True)

    def cut_power(self):
        disk = os.open(self._disk, os.O_RDONLY)
        try:
            assert os.major(os.fstat(disk).st_dev) == _LOOP_MAJOR
            # The worst case: the journal has the names of new files, and their content is still in memory.
            with (self._disk / "journal").open("w") as file:
                os.fsync(file.fileno())
            fcntl.ioctl(disk, _EXT4_IOC_SHUTDOWN, struct.pack("I", _NO_LOG_FLUSH))
        finally:
            os.close(disk)
        if self.local.popen is not None:
            self.local.popen.kill()
            self.local.popen.wait()
        end_leftovers(self.local.data, 60)
        wait_until(lambda: subprocess.run(["umount", self._disk], capture_output=True).returncode == 0, "the unmount")


@pytest.fixture
def machine(local):  # noqa: F811
    made = Machine(local.data.parent)
    made.power_on()
    yield made
    made.cut_power()


def test_power_cuts_during_the_first_start_and_after_commits(machine):
    draw, data = random.Random(seeds.current()), machine.local.data
    first_files = ["tokens/signing.pem", "tls/server.crt", "api-key", "pageserver/tenants/*/timelines/*"]
    for written in sorted(draw.sample(first_files, 2), key=first_files.index):
        machine.local.launch()
        wait_until(lambda written=written: machine.local.popen.poll() is not None or any(data.glob(written)), written, 120)
        assert machine.local.popen.poll() is None, machine.local.text
        time.sleep(draw.uniform(0, 0.5))  # the random moment
        machine.cut_power()
        machine.power_on()
    rows = 0
    for _ in range(2):
        connstr = machine.local.start(180)
        execute(connstr, "create table if not exists t (n int)")
        for _ in range(draw.randint(1, 30)):
            execute(connstr, "insert into t values (1)")
            rows += 1
        machine.cut_power()
        machine.power_on()
    assert execute(machine.local.start(180), "select count(*) from t") == [(rows,)]
