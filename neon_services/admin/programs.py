"""The commands that run another program of this release, with the installed configuration.

A program that opens the bucket runs as the services' user: a credential process expects that user, and services could not
replace the files that root writes to a directory that stands in for a bucket.
"""

import os
import re
import signal
import subprocess
import sys
from argparse import Namespace
from collections.abc import Iterator
from typing import Any

import msgspec

from neon_services.admin.client import read_local_state
from neon_services.admin.cluster import Cluster
from neon_services.developer.output import EXIT_PROBLEMS, Result
from neon_services.ground.errors import ConfigError, NeonError
from neon_services.local.processes import DEFAULT_DATA, LIBRARIES
from neon_services.local.services import ROOT_KEY, bucket_option
from neon_services.protocols.admin_commands import operator_name

#: The script that site.yml installs sets it. It names a command to run, so it is no option that a user of sudo could replace.
STORAGE_VARIABLE = "NEON_ADMIN_STORAGE"
_SERVICE_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"


class Storage(msgspec.Struct):
    """The ``remote_storage`` tables that this host can open, as TOML."""

    control: str = ""
    pages: str = ""
    wal: str = ""
    mirror: str = ""
    encrypted: bool = False
    as_service: list[str] = []  #: a command that runs its arguments with the services' user and credentials
    libraries: str = str(LIBRARIES)


def api_key(_: Cluster | None, arguments: Namespace) -> Result:
    storage = _storage(arguments)
    _require(storage.control, "control_plane, or add --local for neon-local")
    return _on_bucket(storage, arguments, "control_plane.main", "api-key", f"--remote-storage={storage.control}")


def check_bucket(cluster: Cluster | None, arguments: Namespace) -> Result:
    storage = _storage(arguments)
    _require(storage.pages, "control_plane or pageservers, or add --local for neon-local")
    if cluster and arguments.tenant and not re.fullmatch("[0-9a-f]{32}", arguments.tenant):  # an id needs no running service
        arguments.tenant = cluster.tenant(arguments.tenant).id
    return _on_bucket(storage, arguments, "storage_scrubber.main", f"--pages={storage.pages}", f"--wal={storage.wal}")


def encryption_keys(_: Cluster | None, arguments: Namespace) -> Result:
    storage = _storage(arguments)
    table = storage.control or storage.mirror
    _require(table, "control_plane or bucket_mirror, or add --local for neon-local")
    if not storage.encrypted:
        raise ConfigError("the bucket is not encrypted, so it has no keys: to encrypt it, see docs/operate/encryption.md")
    return _on_bucket(storage, arguments, "storage_scrubber.keys", f"--remote-storage={table}")


def mirror(_: Cluster | None, arguments: Namespace) -> Result:
    storage = _storage(arguments)
    _require(storage.mirror, "bucket_mirror")
    return _on_bucket(storage, arguments, "mirror.main", arguments.title.split()[-1], f"--mirror={storage.mirror}")


def migrate(cluster: Cluster | None, arguments: Namespace) -> Result:
    if cluster and cluster.control_plane:
        raise ConfigError("this cluster's control plane decides the members of a timeline: use `neon-admin move timeline`")
    arguments.auth_token_path = arguments.auth_token_path or arguments.safekeeper_token_file
    return _run(_python("safekeeper.migrate"), arguments)


def _storage(arguments: Namespace) -> Storage:
    if not (arguments.local or arguments.data):
        try:
            return msgspec.json.decode(os.environ.get(STORAGE_VARIABLE, "{}"), type=Storage)
        except msgspec.DecodeError as error:
            raise ConfigError(f"{STORAGE_VARIABLE}: {error}: unset it, or run site.yml to install neon-admin again") from None
    data = (arguments.data or DEFAULT_DATA).resolve()
    read_local_state(data)  # or a mistyped directory would get a new bucket
    bucket = bucket_option(data)
    as_owner = ["runuser", "-u", (data / "remote").owner(), "--"] if os.geteuid() == 0 else []
    return Storage(bucket, bucket, bucket_option(data, "remote-wal"), "", (data / ROOT_KEY).exists(), as_owner)


def _require(table: str, groups: str) -> None:
    if not table:
        raise ConfigError(f"this command's storage is not configured here: run it on a host of the group {groups}")


def _python(module: str) -> list[str]:
    return [sys.executable, "-P", "-u", "-m", f"neon_services.{module}"]


def _on_bucket(storage: Storage, arguments: Namespace, module: str, *words: str) -> Result:
    if storage.as_service and os.geteuid() != 0:
        raise ConfigError("this user may not read the bucket's credentials: run neon-admin with sudo")
    # The operator's own AWS variables would take precedence over the services' credentials.
    environment = {"PATH": _SERVICE_PATH, "LANG": "C.UTF-8", "SUDO_USER": operator_name().rpartition("@")[0]}
    environment["NEON_LIB_DIR"] = storage.libraries
    return _run([*storage.as_service, *_python(module), *words], arguments, env=environment, cwd="/")


def _forwarded(arguments: Namespace) -> Iterator[str]:
    for action in arguments.forwarded:
        value = getattr(arguments, action.dest)
        if value is True:
            yield action.option_strings[0]
        elif value not in (None, False):
            yield "=".join([*action.option_strings, str(value)])


def _run(argv: list[str], arguments: Namespace, **options: Any) -> Result:
    """Run a program, and raise its error if it fails.

    Without --json the output appears at once, because a check can take hours.
    """
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the program ends too
    options |= {"stdout": subprocess.PIPE if arguments.output == "json" else None, "stderr": subprocess.PIPE}
    with subprocess.Popen([*argv, *_forwarded(arguments)], text=True, errors="replace", **options) as program:
        try:
            output, log = program.communicate()
        finally:
            program.terminate()
            program.wait()
    log, _, error = f"\n{log}".partition("\nerror: ")
    if log := log.removesuffix(error.strip()).strip():  # a program also logs its error
        print(log, file=sys.stderr)
    status = program.returncode
    if error or status not in (0, EXIT_PROBLEMS):  # the program of a fenced cluster also ends with 3
        error = re.sub("^--(pages|wal): ", "", error.strip())  # the operator did not type these
        raise (ConfigError if status == 2 else NeonError)(error or f"the command ended with status {status}")
    return Result(message=(output or "").strip(), problems=[arguments.problem] if status else [])
