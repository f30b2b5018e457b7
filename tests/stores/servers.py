"""Each function starts a store on loopback, which ends with the stack."""

import os
import subprocess
import uuid

from tests.clients import INSTALLED
from tests.harness.ports import free_port
from tests.harness.s3_store import ENVIRONMENT

KEY = "only-for-tests"
CREDENTIALS = ENVIRONMENT | {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": KEY}
_CEPH = """
[global]
fsid = {id}
mon host = v2:127.0.0.1:{monitor}
public addr = 127.0.0.1
auth cluster required = none
auth service required = none
auth client required = none
ms mon client mode = crc
run dir = {base}
crash dir = {base}
log file = {base}/$name.log
mon cluster log file = {base}/cluster.log
mon data = {base}/mon
mon data avail crit = 1
osd data = {base}/osd
osd objectstore = memstore
memstore device bytes = 4294967296
osd pool default size = 1
osd pool default pg num = 2
osd crush chooseleaf type = 0
rgw data = {base}
rgw frontends = beast endpoint=127.0.0.1:{port}
rgw thread pool size = 16
[mon]
public addr = v2:127.0.0.1:{monitor}
"""


def _start(stack, command, **environment):
    process = stack.enter_context(subprocess.Popen(command, env=os.environ | environment))
    stack.callback(process.kill)


def minio(stack, base, port):
    command = [INSTALLED / "minio/env/bin/minio", "server", f"--address=127.0.0.1:{port}", base / "data"]
    _start(
        stack, command, HOME=str(base), MINIO_ROOT_USER=KEY, MINIO_ROOT_PASSWORD=KEY, MINIO_BROWSER="off", MINIO_UPDATE="off"
    )


def ceph(stack, base, port):
    (config := base / "ceph.conf").write_text(_CEPH.format(id=uuid.uuid4(), base=base, monitor=free_port(), port=port))
    (base / "osd").mkdir()
    for setup, daemon in (
        (["ceph-mon -i a --mkfs"], "ceph-mon -i a"),
        (["ceph osd create", "ceph-osd -i 0 --mkfs"], "ceph-osd -i 0"),
        ([f"radosgw-admin user create --uid=tests --display-name=tests --access-key={KEY} --secret={KEY}"], "radosgw"),
    ):
        for command in setup:
            subprocess.run([*command.split(), "-c", config], check=True, timeout=120, stdout=subprocess.DEVNULL)
        _start(stack, [*daemon.split(), "-f", "-c", config])
