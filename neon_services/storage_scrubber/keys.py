"""Check the keys of an encrypted bucket, or wrap them by new root keys. The playbooks run this."""

import argparse
import asyncio
import sys

from neon_services import __version__
from neon_services.ground.errors import ConfigError
from neon_services.ground.process import run_service
from neon_services.ground.remote_storage import open_remote_storage, parse_remote_storage_option
from neon_services.ground.storage.encrypted import EncryptedStorage
from neon_services.ground.storage.filling import refuse_incomplete
from neon_services.ground.storage.root_keys import CACHED_S, KeyUnavailable, RootKeys
from neon_services.protocols import shared_options


def make_parser() -> argparse.ArgumentParser:
    """The command line."""
    parser = argparse.ArgumentParser("neon-keys", description=__doc__, allow_abbrev=False)
    parser.add_argument("--version", action="version", version=f"neon-keys {__version__}")
    parser.add_argument("--remote-storage", required=True, metavar="TABLE", help="that of the control planes, or of a mirror")
    shared_options.encryption_keys(parser)
    return parser


async def _run(arguments: argparse.Namespace) -> None:
    given = sys.stdin.read() if arguments.stdin else None
    roots = None if given is None else RootKeys("the inventory", lambda: given)
    storage = open_remote_storage(parse_remote_storage_option(arguments.remote_storage), roots)
    if not isinstance(storage, EncryptedStorage):
        raise ConfigError("--remote-storage has no encryption table")
    await refuse_incomplete(storage)
    await storage.check_prefix()
    count, fingerprints = await storage.keyring.check(), " and ".join(await storage.keyring.roots.get())
    if not count and (arguments.command != "check" or await storage.list_directories("control/")):
        raise KeyUnavailable("there are no keys below keys/: check the prefix, or restore them from the bucket's versions")
    if arguments.command == "check":
        print(f"{count} keys fit root key {fingerprints}")
        return
    await asyncio.sleep(CACHED_S)  # until then, a service may wrap a new key by the root keys of before
    changed = await storage.keyring.rewrap(retire=arguments.command == "retire")
    print(f"{changed} keys changed; all are wrapped by root key {fingerprints}")


def main(argv: list[str] | None = None) -> int:
    """The console script."""
    arguments = make_parser().parse_args(argv)
    return run_service(lambda: _run(arguments))


if __name__ == "__main__":
    sys.exit(main())
