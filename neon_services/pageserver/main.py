"""``pageserver -D DIR``: Neon's command line for the pageserver."""

import argparse
import gc
import json
import logging
import os
import resource
import sys
from pathlib import Path

from neon_services import __version__
from neon_services.ground.cluster_epoch import check_at_start, wait_for_end
from neon_services.ground.errors import ConfigError
from neon_services.ground.libraries import require_a_server
from neon_services.ground.process import (
    PidFile,
    configure_logging,
    give_back_large_buffers,
    notify_systemd,
    run_service,
)
from neon_services.pageserver.node import PageserverNode
from neon_services.pageserver.settings import load_settings

log = logging.getLogger(__name__)

FEATURES = ["testing"]  # checkpoint, getpage and the like are always there
_SWITCH_INTERVAL_S = 0.001  # a page request waits at most this long for a thread that writes layers
_OPEN_FILES = 65536  # connections, and layers that are read often


def make_parser() -> argparse.ArgumentParser:
    """The options, with Neon's names and defaults."""
    parser = argparse.ArgumentParser(
        "pageserver", description="Store the pages of all timelines, and serve any page at any LSN", allow_abbrev=False
    )
    parser.add_argument("-D", "--workdir", default=".neon", metavar="DIR", help="working directory with pageserver.toml")
    parser.add_argument(
        "--config-dir",
        type=Path,
        metavar="DIR",
        help="read the settings from here, so that they survive the loss of the data disk",
    )
    parser.add_argument("--enabled-features", action="store_true", help="print the features as JSON and exit")
    parser.add_argument("--check-config", action="store_true", help="check the settings and exit")
    version = f"Neon page server {__version__} failpoints: false, features: {json.dumps(FEATURES)}"
    parser.add_argument("--version", action="version", version=version)
    return parser


def _raise_open_files_limit() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _OPEN_FILES if hard == resource.RLIM_INFINITY else min(_OPEN_FILES, hard)
    if soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


async def _serve(workdir: Path, config_dir: Path | None, *, check_only: bool) -> int:
    if not workdir.is_dir():
        raise ConfigError(f"working directory {workdir} does not exist: create it with pageserver.toml and identity.toml in it")
    workdir = workdir.resolve()
    settings = load_settings(workdir, config_dir.resolve() if config_dir else None)
    os.chdir(workdir)
    if check_only:
        return 0
    configure_logging(settings.log_format)
    require_a_server(settings.pg_distrib_dir)
    pid_file = PidFile(workdir / "pageserver.pid")
    _raise_open_files_limit()
    give_back_large_buffers(reused_bytes=8 << 20)  # a chunk of WAL, a batch of pages, or a column of a layer
    gc.freeze()  # modules stay for good; looking through them for garbage took 20 ms each time
    sys.setswitchinterval(_SWITCH_INTERVAL_S)
    node = PageserverNode(settings)
    await check_at_start(node.remote.check_cluster)
    await node.start()
    notify_systemd("READY=1")
    try:
        received = await wait_for_end(node.remote.check_cluster, pid_file.wait_until_lost())
        log.info("got %s, stopping", received.name)
    finally:
        notify_systemd("STOPPING=1")
        await node.stop()
        del pid_file
    return 0


def main(argv: list[str] | None = None) -> int:
    """Entry point. Exit codes: 0 after a stop signal, 2 for wrong settings, else as ``run_service``."""
    arguments = make_parser().parse_args(argv)
    if arguments.enabled_features:
        print(json.dumps({"features": FEATURES}))
        return 0
    configure_logging()
    return run_service(lambda: _serve(Path(arguments.workdir), arguments.config_dir, check_only=arguments.check_config))


if __name__ == "__main__":
    sys.exit(main())
