"""Run the whole system on this machine: control plane, proxy, storage, and Postgres on top.

Plain processes, by default on ports of 127.0.0.1, without root, containers or Ansible; the bucket is a directory.
It stays in the foreground until Ctrl-C. The next start continues with the same data, also after a crash.
"""

import argparse
import atexit
import ipaddress
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from neon_services import __version__
from neon_services.ground.errors import NeonError
from neon_services.ground.process import PidFile, adopt_orphans
from neon_services.local import postgres_env
from neon_services.local.directory import path_for_sockets, prepare_directory
from neon_services.local.fork_server import ForkServer
from neon_services.local.libraries import compile_libraries
from neon_services.local.processes import (
    AS_USER,
    DEFAULT_DATA,
    IN_CLONE,
    LIBRARIES,
    POSTGRES,
    REPOSITORY,
    USER,
    end_leftovers,
    installed_majors,
)
from neon_services.local.supervisor import owning_descendants, report
from neon_services.protocols.extensions import check_names


def build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="neon-local",
        description=__doc__,
        epilog=(
            "Ctrl-C stops Postgres first, so that all its WAL is safe, then the rest. A second Ctrl-C kills everything "
            "at\nonce, which loses no committed data. To start from scratch, delete the directory."
        ),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--version", action="version", version=f"neon-local {__version__}")
    parser.add_argument(
        "--data",
        type=Path,
        default=DEFAULT_DATA,
        metavar="DIR",
        help="directory for all data, logs and the password (default: %(default)s)",
    )
    parser.add_argument(
        "--cache-limit-mb",
        type=int,
        default=0,
        metavar="MB",
        help="disk space for the cached pages of each endpoint (default: 0, as much as the disk can spare)",
    )
    parser.add_argument(
        "--encrypt",
        action="store_true",
        help="encrypt the bucket of a new directory, with a root key in its file root.key; later starts keep that",
    )
    parser.add_argument(
        "--extension",
        action="append",
        default=[],
        metavar="NAME",
        help="install, allow and preload a supported extension, such as timescaledb; may be repeated; later starts keep it",
    )
    parser.add_argument(
        "--oidc-config", type=Path, metavar="FILE", help="JSON file with the OIDC provider that users sign in with"
    )
    parser.add_argument(
        "--postgres-env",
        action="store_true",
        help="read POSTGRES_USER, POSTGRES_PASSWORD, POSTGRES_DB and NEON_API_KEY as the container does, and let a plain "
        "connection string reach the default branch; for a new directory, and later starts keep that",
    )
    parser.add_argument(
        "--init-scripts", type=Path, metavar="DIR", help="with --postgres-env: run these .sql and .sh files at the first start"
    )
    parser.add_argument(
        "-c",
        dest="settings",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="with --postgres-env: a setting of Postgres",
    )
    parser.add_argument(
        "--listen",
        type=ipaddress.ip_address,
        default="127.0.0.1",
        metavar="ADDRESS",
        help="serve Postgres, the console and the API on this address, such as 0.0.0.0; needs a directory of --postgres-env",
    )
    return parser


def run(
    data: Path,
    cache_limit_mb: int = 0,
    *,
    encrypt: bool = False,
    oidc_config: Path | None = None,
    extensions: Sequence[str] = (),
    wanted: postgres_env.PostgresEnv | None = None,
    listen: str,
) -> None:
    """Run the cluster until a stop signal. Raises NeonError when something fails or ends by itself."""
    began = time.monotonic()
    if AS_USER:
        os.umask(0o022)  # the services' user must read what root makes for it; secrets get their own modes
    if not IN_CLONE and not os.environ.get("NEON_LIB_DIR"):
        compile_libraries(REPOSITORY / "postgres_ext", POSTGRES, LIBRARIES)
    majors = installed_majors()
    prepare_directory(data)
    lock = PidFile(data / "lock")
    if AS_USER:
        print(f"the services run as the user {USER}, because Postgres refuses root")
    if end_leftovers(data):
        print("stopped the processes left by an earlier run")
    forks = ForkServer(data)
    atexit.register(forks.close)
    # These imports take a while, and the fork server does its own meanwhile.
    from neon_services.local import extensions as local_extensions
    from neon_services.local import services
    from neon_services.local.local_cluster import LocalCluster, drop_old_caches

    enabled = local_extensions.enable(data, extensions, majors)
    if encrypt:
        services.make_root_key(data)
    if (data / services.ROOT_KEY).exists():
        print(f"the bucket is encrypted, and cannot be read without {data / services.ROOT_KEY}")
    drop_old_caches(data)
    adopt_orphans()
    with owning_descendants():
        cluster = LocalCluster(data, forks, majors, cache_limit_mb, wanted, listen)
        cluster.control.process.argv += [f"--extensions={','.join(enabled)}"] if enabled else []
        if oidc_config is not None:
            cluster.enable_sign_in(oidc_config)
        with path_for_sockets(data) as short:
            cluster.control.agent.argv += [f"--workdir={short / 'compute_agent'}"]
            with cluster.supervisor.stopping():
                cluster.start()
                print(f"ready after {time.monotonic() - began:.1f} s\n{cluster.describe()}")
                cluster.show_log()
                lock.keep_through_exec()
                cluster.supervisor.shrink(link=None if short == data else short)


def main() -> int:
    parser = build_parser()
    arguments, others = parser.parse_known_args()
    if others and not arguments.postgres_env:
        parser.error(f"unrecognized arguments: {' '.join(others)}")
    if not 0 <= arguments.cache_limit_mb < 1 << 31:
        parser.error(f"--cache-limit-mb: {arguments.cache_limit_mb} is not a size; 0 means no limit")
    try:
        check_names(arguments.extension)
    except ValueError as error:
        parser.error(f"--extension: {error}")
    if (arguments.settings or arguments.init_scripts) and not arguments.postgres_env:
        parser.error("-c and --init-scripts need --postgres-env")
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    try:
        for_postgres = [*(f"-c{setting}" for setting in arguments.settings), *others]
        wanted = postgres_env.read(os.environ, arguments.init_scripts, for_postgres) if arguments.postgres_env else None
        run(
            arguments.data.resolve(),
            arguments.cache_limit_mb,
            encrypt=arguments.encrypt,
            oidc_config=arguments.oidc_config,
            extensions=arguments.extension,
            wanted=wanted,
            listen=str(arguments.listen),
        )
    except (NeonError, OSError, subprocess.TimeoutExpired) as error:
        return report(error, arguments.data)
    return 0
