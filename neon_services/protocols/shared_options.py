"""The options that ``neon-admin`` has in common with other programs. Each function adds some, and returns them."""

from argparse import Action, ArgumentParser
from pathlib import Path

from neon_services.protocols.backup_reports import SCHEDULE_DIRECTORY


def api_key(parser: ArgumentParser) -> list[Action]:
    add = parser.add_argument
    return [
        add("--name", required=True, help="name that describes the key's purpose"),
        add("--project", metavar="ID", help="restrict the key to this project"),
        add("--read-only", action="store_true", help="restrict the key to read-only requests"),
        add("--role", choices=("viewer", "developer", "owner"), help="restrict the key to this role"),
        add("--branch", metavar="ID", help="restrict the key to this branch and its descendants"),
        add("--expires-at", metavar="TIME", help="when the key expires, such as 2030-01-31T00:00:00Z"),
    ]


def backup_reports(parser: ArgumentParser) -> list[Action]:
    text = "the --reports of this host's scheduled backups, whose problems are part of the status (default: %(default)s)"
    return [parser.add_argument("--backup-reports", type=Path, default=Path(SCHEDULE_DIRECTORY), metavar="DIR", help=text)]


def bucket_check(parser: ArgumentParser) -> list[Action]:
    add = parser.add_argument
    delete = "delete orphaned layers, which no index references and no running pageserver can still reference"
    grace = "--delete-unnamed keeps orphaned layers younger than this (default: 7d)"
    return [
        add("--tenant", metavar="ID", help="check this tenant only"),
        add("--delete-unnamed", action="store_true", help=delete),
        add("--grace-period", default="7d", metavar="DURATION", help=grace),
    ]


def encryption_keys(parser: ArgumentParser) -> list[Action]:
    text = (
        "check: fail unless the root keys are those of all keys; rewrap: wrap all keys by all root keys; "
        "retire: the same, and delete their wrappings by other root keys"
    )
    return [
        parser.add_argument("command", choices=("check", "rewrap", "retire"), help=text),
        parser.add_argument("--stdin", action="store_true", help="read the root keys from standard input instead"),
    ]


def restore_point(parser: ArgumentParser) -> list[Action]:
    text = "the last point up to this time, such as 2026-12-30T12:00:00Z (default: the newest)"
    return [parser.add_argument("--time", help=text)]


def migration(parser: ArgumentParser) -> list[Action]:
    add, either = parser.add_argument, parser.add_mutually_exclusive_group().add_argument
    token = "file with a token of scope safekeeperdata (default: in neon-admin the host's; else $SAFEKEEPER_AUTH_TOKEN)"
    return [
        add("--row", required=True, type=Path, metavar="FILE", help="the timeline's row, a JSON file"),
        either("--to", metavar="ID,ID,...", help="the new set of safekeepers; without it, finish a change in progress"),
        either("--abort", action="store_true", help="roll back to the old set of safekeepers"),
        add("--compute-hook", metavar="URL", help="PUT the list of safekeepers to this URL whenever it changes"),
        add("--auth-token-path", type=Path, metavar="PATH", help=token),
        add("--ssl-ca-file", type=Path, metavar="PATH", help="CA certificates to trust instead of the system's"),
        add("--timeout", default="10m", metavar="DURATION", help="how long to wait for lagging members"),
    ]
