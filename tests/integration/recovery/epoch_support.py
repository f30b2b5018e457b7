"""The storage services of one cluster epoch, on a mock bucket."""

from pathlib import Path

from neon_services.local.services import write_pageserver_config
from tests.support.cluster import SCRIPTS, free_port
from tests.support.safekeeper_support import Service

KEYS = {"AWS_ACCESS_KEY_ID": "unused", "AWS_SECRET_ACCESS_KEY": "unused"}


def services(base: Path, endpoint: str, epoch: int) -> dict[str, Service]:
    """The three that write to the bucket, by where they answer."""
    table = f"{{ bucket_name = 'b', bucket_region = 'r', endpoint = '{endpoint}' }}"
    ports = [free_port() for _ in range(5)]
    listen = [f"127.0.0.1:{port}" for port in ports]
    write_pageserver_config(base, ports[0], ports[1], free_port())
    settings = base / "pageserver/pageserver.toml"
    lines = [line for line in settings.read_text().splitlines() if not line.startswith("remote_storage")]
    settings.write_text("\n".join([f"remote_storage = {table}", *lines]))
    (base / "safekeeper").mkdir()
    (base / "password.key").write_text("0" * 64)
    safekeeper = ["-D", str(base / "safekeeper"), "--id", "1", "--listen-pg", listen[2], "--listen-http", listen[3]]
    control_plane = ["run", "--listen", listen[4], "--zone", "db.test", "--password-key-file", str(base / "password.key")]
    made = {
        f"http://{listen[1]}/v1/status": ["pageserver", "-D", str(base / "pageserver")],
        f"http://{listen[3]}/v1/status": ["safekeeper", *safekeeper, "--remote-storage", table],
        f"http://{listen[4]}/status": ["control_plane", *control_plane, "--remote-storage", table],
    }
    found = {}
    for url, (name, *arguments) in made.items():
        found[url] = Service(name, [str(SCRIPTS / name), *arguments], base / f"{name}-{epoch}.log")
        found[url].environment = KEYS | {"NEON_CLUSTER_EPOCH": str(epoch), "NEON_CLUSTER_EPOCH_KEY": "mine/cluster_epoch"}
    return found
