"""The options of ``backup`` and ``verify-backup``. Their modules load only when they run, which keeps other commands fast."""

import argparse
import os
import signal
import tempfile
import time
from datetime import datetime
from pathlib import Path

from neon_services.admin.backup import reports
from neon_services.admin.cluster import Cluster
from neon_services.developer.output import Result
from neon_services.ground.errors import ConfigError, NeonError
from neon_services.ground.units import parse_duration
from neon_services.protocols.backup_reports import DrillReport


def _duration(text: str) -> float:
    try:
        seconds = parse_duration(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    if not seconds:
        raise argparse.ArgumentTypeError("must be more than 0")
    return seconds


def _time(text: str) -> float:
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        moment = None
    if moment is None or moment.tzinfo is None:
        raise argparse.ArgumentTypeError(f"{text!r} is not a time with a zone, like 2030-01-31T15:00:00Z")
    return moment.timestamp()


def _directory(text: str) -> Path:
    if not Path(text).is_dir():
        raise argparse.ArgumentTypeError(f"{text!r} is not a directory")
    return Path(text)


def _add_common_options(parser: argparse.ArgumentParser, target_flag: str) -> None:
    add = parser.add_argument
    add("branches", nargs="+", metavar="PROJECT/BRANCH", help="a branch, each part a name or an id; '*': every default branch")
    add(target_flag, dest="target", required=True, metavar="TARGET", help="a directory, or s3://BUCKET/PREFIX")
    add("--s3-endpoint", metavar="URL", help="of a store other than AWS; credentials come from where the AWS CLI finds them")
    add("--s3-region", default="us-east-1", metavar="REGION", help="region of the bucket (default: %(default)s)")
    add("--reports", type=_directory, metavar="DIR", help="record the results of a schedule here, for status and as metrics")


def add_backup_options(parser: argparse.ArgumentParser) -> None:
    _add_common_options(parser, "--to")
    add = parser.add_argument
    add(
        "--keep", type=_duration, metavar="DURATION", help="delete what no restore to a time within this needs (default: never)"
    )
    add("--base-every", type=_duration, default="7d", metavar="DURATION", help="between base backups (default: %(default)s)")
    add("--check", action="store_true", help="only check that the branches exist and the recipients are valid")
    add("--new-base", action="store_true", help="take a base backup now")
    add(
        "--interval",
        type=_duration,
        default="1m",
        metavar="DURATION",
        help="of the schedule; WAL is copied this often during a base backup (default: %(default)s)",
    )
    add("--encrypt-to", action="append", default=[], metavar="RECIPIENT", help="encrypt to this public key of age; repeatable")
    add("--identity", type=Path, metavar="FILE", help="also encrypt to the age key in this file")


def add_verify_options(parser: argparse.ArgumentParser) -> None:
    _add_common_options(parser, "--from")
    add = parser.add_argument
    add("--time", type=_time, help="restore to this time, in RFC 3339 (default: the end of the backup)")
    add("--identity", type=Path, metavar="FILE", help="file with the secret key of age")
    add("--directory", type=_directory, metavar="DIR", help="where there is room for the restore (default: $TMPDIR or /tmp)")
    add("--pg-distrib-dir", type=Path, metavar="DIR", help="has MAJOR/bin (default: /usr/lib/postgresql)")
    add("--rotate", action="store_true", help="with --reports: only the branch that has waited longest, and those that failed")


def _prepare_process() -> None:
    os.umask(0o077)  # a backup has all rows and password hashes
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that it cleans up


def back_up(cluster: Cluster, arguments: argparse.Namespace) -> Result:
    from neon_services.admin.backup.branch import Policy
    from neon_services.admin.backup.run import Run
    from neon_services.admin.backup.target import Target

    _prepare_process()
    target = Target(arguments.target, arguments.s3_endpoint, arguments.s3_region)
    policy = Policy(arguments.encrypt_to, arguments.base_every, arguments.keep, arguments.interval)
    run = Run(cluster, arguments.branches, target, policy, arguments.reports)
    return run.check() if arguments.check else run.perform(arguments.identity, new_base=arguments.new_base)


def verify(arguments: argparse.Namespace) -> Result:
    from neon_services.admin.backup.target import Target
    from neon_services.admin.backup.verify import Drill
    from neon_services.local.services import POSTGRES

    if arguments.rotate and arguments.reports is None:
        raise ConfigError("--rotate needs --reports")
    _prepare_process()
    target = Target(arguments.target, arguments.s3_endpoint, arguments.s3_region)
    directory, programs = arguments.directory or Path(tempfile.gettempdir()), arguments.pg_distrib_dir or POSTGRES
    drills = reports.read_drills(arguments.reports) if arguments.reports else {}
    names = arguments.branches
    if reports.EVERY_DEFAULT in names:
        if arguments.reports is None:
            raise ConfigError("'*' needs the schedule's --reports: without it, name each branch as PROJECT/BRANCH")
        names = list(reports.read_backups(arguments.reports).branches)
    if not (chosen := {name: drills.setdefault(name, DrillReport()) for name in names}):
        return Result(message="There is no backup to verify yet.")
    if arguments.rotate:
        longest = min(chosen, key=lambda name: (bool(chosen[name].error), chosen[name].passed_s))
        chosen = {name: report for name, report in chosen.items() if name == longest or report.error}
    result, errors = Result(), []
    for name, report in chosen.items():
        try:
            target.check()
            result.rows.append(Drill(target.open(), directory, programs, arguments.identity, arguments.time).verify(name))
            report.passed_s, report.error = time.time(), ""
        except (NeonError, OSError) as error:
            errors.append(error)
            report.error = str(error)
            result.problems.append(f"{name}: {error}")
        if arguments.reports:
            reports.write_drills(arguments.reports, drills)
    if not result.rows:
        raise errors[0]
    result.message = "" if errors else "Stock Postgres restored it, and pg_amcheck found no corruption."
    return result
