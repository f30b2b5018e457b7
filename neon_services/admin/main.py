"""Inspect a cluster, move work between its nodes, and repair timelines.

site.yml installs this command on the hosts of control planes, pageservers and the mirror, with that host's configuration.
"""

import argparse
import getpass
import json
import os
import re
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import quote

from neon_services import __version__
from neon_services.admin import completion, follow, placement, programs, repair, reports
from neon_services.admin.audit import audited
from neon_services.admin.backup import commands as backup
from neon_services.admin.client import TOKEN_LIFE_S, Client, read_file, read_local_state
from neon_services.admin.cluster import PATHS, Cluster, Node
from neon_services.developer import commands as history_commands
from neon_services.developer.history import History
from neon_services.developer.output import Outcome, Result, finish
from neon_services.ground.errors import ConfigError
from neon_services.ground.lsn import Lsn, parse_lsn
from neon_services.ground.net import Endpoint, parse_endpoint
from neon_services.ground.signing import Scope
from neon_services.local.processes import DEFAULT_DATA
from neon_services.local.services import HOST
from neon_services.protocols import shared_options
from neon_services.protocols.node_status import PAGESERVER, SAFEKEEPER

_EPILOG = """A TENANT is a tenant id, a project id or a project name. A TIMELINE is a timeline id, or PROJECT/BRANCH.
Exit status: 0 done, 1 failed, 2 wrong usage, 3 the output lists problems, 4 a migration's check is incomplete."""
_SCOPES = (Scope.INFRA, Scope.PAGESERVER_API, Scope.SAFEKEEPER_DATA, Scope.PROXY, Scope.ADMIN)
_JSON: dict[str, Any] = {"dest": "output", "action": "store_const", "const": "json"}
_LOGIN = ("host", "port", "user", "dbname", "sslmode", "sslrootcert")
Run = Callable[[Cluster, argparse.Namespace], Outcome]
Options = Callable[[argparse.ArgumentParser], list[argparse.Action]]


def _number(text: str) -> int:
    if not (text.isascii() and text.isdecimal()):
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number")
    return int(text)


def _numbers(text: str) -> list[int]:
    return [_number(word) for word in text.split(",")]


def _lsn(text: str) -> Lsn:
    try:
        return parse_lsn(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _add_connection_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("cluster selection")
    group.add_argument("--local", action="store_true", help=f"use the cluster of neon-local or `make local`, in {DEFAULT_DATA}")
    group.add_argument("--data", type=Path, metavar="DIR", help="use the cluster of neon-local --data DIR")
    group.add_argument("--control-plane", metavar="URL", help="use the cluster of the control plane at this URL")
    group.add_argument("--signing-key", type=Path, metavar="FILE", help="private key that signs tokens for that cluster")
    group = parser.add_argument_group("node addresses, for a cluster without a control plane")
    group.add_argument(
        "--safekeeper",
        nargs=2,
        action="append",
        default=[],
        metavar=("ID", "HTTP"),
        help="a safekeeper's id and HTTP address (HOST:PORT); may be repeated",
    )
    group.add_argument(
        "--pageserver",
        nargs=3,
        action="append",
        default=[],
        metavar=("ID", "HTTP", "PG"),
        help="a pageserver's id, HTTP address and page service address (HOST:PORT); may be repeated",
    )
    group.add_argument("--safekeeper-token-file", type=Path, metavar="FILE", help="file with a token of scope safekeeperdata")
    group.add_argument("--pageserver-token-file", type=Path, metavar="FILE", help="file with a token of scope pageserverapi")


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "neon-admin",
        usage="%(prog)s [--local | --data DIR] [--json] COMMAND ...",
        description=__doc__,
        epilog=_EPILOG,
        allow_abbrev=False,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--version", action="version", version=f"neon-admin {__version__}")
    parser.add_argument("--json", **_JSON, default="table", help="print {rows, message, problems} as JSON")
    commands = parser.add_subparsers(required=True, title="commands", metavar="COMMAND", prog="neon-admin")
    _add_connection_options(parser)
    parser.set_defaults(find_cluster=find_cluster)

    def command(name: str, text: str, run: Run, *positionals: str, under: Any = commands) -> argparse.ArgumentParser:
        sub: argparse.ArgumentParser = under.add_parser(name, help=text, description=text, epilog=_EPILOG, allow_abbrev=False)
        sub.set_defaults(run=run, title=sub.prog)
        sub.add_argument("--json", **_JSON, default=argparse.SUPPRESS, help="print JSON")
        for positional in positionals:
            sub.add_argument(positional, metavar=positional.upper(), help=f"the {positional.replace('_', ' ')} to act on")
        return sub

    sub = command("status", "check the health of the cluster", lambda c, a: reports.status(c, a.backup_reports))
    shared_options.backup_reports(sub)
    command("nodes", "list the nodes with their tenants, timelines or running endpoints", lambda c, _: reports.nodes(c))
    sub = command("timelines", "list the timelines with their branches and nodes", lambda c, a: reports.timelines(c, a.only))
    sub.add_argument("only", nargs="?", metavar="TIMELINE", help="list only this one")
    command("timeline", "show the state of a timeline on each safekeeper", lambda c, a: repair.show(c, a.timeline), "timeline")

    drain = command("drain", "move all work off a node", lambda c, a: placement.drain(c, a.kind, a.id, a.timeout))
    activate = command("activate", "put a drained node back into service", lambda c, a: placement.activate(c, a.kind, a.id))
    for sub in (drain, activate):
        sub.add_argument("kind", choices=list(PATHS), help="type of the node")
        sub.add_argument("id", metavar="ID", help="id of the node")
    move = commands.add_parser("move", help="move a tenant to another pageserver, or a timeline to other safekeepers")
    moves = move.add_subparsers(required=True, metavar="{tenant,timeline}", prog=move.prog)
    tenant = command(
        "tenant",
        "move a tenant to another pageserver",
        lambda c, a: placement.move_tenant(c, a.tenant, a.to, a.timeout),
        "tenant",
        under=moves,
    )
    tenant.add_argument("--to", type=_number, required=True, metavar="ID", help="id of the destination pageserver")
    timeline = command(
        "timeline",
        "move a timeline to other safekeepers",
        lambda c, a: placement.move_timeline(c, a.timeline, a.to, a.timeout),
        "timeline",
        under=moves,
    )
    timeline.add_argument("--to", type=_numbers, required=True, metavar="ID,ID,ID", help="the complete new set of safekeepers")
    for sub in (drain, tenant, timeline):
        sub.add_argument(
            "--timeout",
            type=_number,
            default=900,
            metavar="SECONDS",
            help="how long to wait for completion (default: 900); 0: do not wait",
        )
    sub = command(
        "switchover",
        "hand an endpoint over to a new compute; with keep_sessions its clients stay connected",
        lambda c, a: placement.switch_over(c, a.endpoint_id, a.to),
        "endpoint_id",
    )
    sub.add_argument("--to", metavar="HOST", help="compute host (default: its standby's, the least loaded one, or its own)")
    _add_history_commands(command)
    sub = command("deregister", "remove a drained or lost node", lambda c, a: placement.deregister(c, a.kind, a.id))
    sub.add_argument("kind", choices=list(PATHS), help="type of the node")
    sub.add_argument("id", metavar="ID", help="id of the node")
    command("purge", "delete the data of a deleted project now", lambda c, a: placement.purge(c, a.project_id), "project_id")

    sub = command(
        "copy", "copy a timeline to the members that lack it", lambda c, a: repair.copy(c, a.timeline, a.sources), "timeline"
    )
    sub.add_argument(
        "--from",
        dest="sources",
        type=_numbers,
        metavar="ID",
        help="confirm the copy from these safekeepers, although they are a minority",
    )
    command(
        "scrub",
        "check and repair a timeline and its ancestors",
        lambda c, a: repair.scrub(c, a.timeline),
        "timeline",
    )
    command(
        "resume-compaction",
        "let a timeline compact again after a failed verification",
        lambda c, a: repair.resume_compaction(c, a.timeline),
        "timeline",
    )
    command(
        "recover",
        "restore from the bucket the timelines that a majority of their safekeepers have lost",
        lambda c, _: repair.recover(c),
    )

    _add_consent_options(command("import", "create a timeline from the base backup on standard input", _import, "tenant"))
    sub = command("import-project", "copy a running Postgres into a new project, or follow it", _import_project)
    sub.add_argument("name", metavar="NAME", help="name of the new project")
    _add_source_options(sub, is_new=True)
    sub.add_argument(
        "--follow",
        nargs="?",
        const="physical",
        choices=["physical", "logical", "no"],
        default="no",
        help="keep the branch main up to date until a cutover; alone it means physical, and logical is for managed services",
    )
    sub.add_argument("--slot", metavar="NAME", help="with --follow: name of the slot to create on the source")
    sub.add_argument("--max-rate", type=_number, metavar="MIB", help="with --follow: MiB a second of the first copy")
    for kind, form in (("schema", "NAME"), ("table", "SCHEMA.NAME"), ("extension", "NAME")):
        text = f"with --follow=logical: leave this {kind} out; * stands for any text; repeatable"
        sub.add_argument(f"--exclude-{kind}", action="append", default=[], metavar=form, help=text)
    sub.add_argument("--include-provider", action="store_true", help="do not leave out what belongs to a known managed service")
    sub = command("verify-source", "compare the rows of every table with those of a logical source", _verify_source, "tenant")
    sub.add_argument("--max-rate", type=_number, default=0, metavar="MIB", help="MiB a second that each side reads")
    sub.add_argument("--recopy", action="store_true", help="first make a fresh copy if tables have failed the last comparison")
    sub = command("source", "show how a project follows its source, or change the source's address or login", _source, "tenant")
    _add_source_options(sub, is_new=False)
    text = "let a cutover start pg_cron's jobs although the source may still run them"
    sub.add_argument("--start-jobs", action="store_true", help=text)
    text = "let a logical cutover go on without the options of user mappings that the role cannot read"
    sub.add_argument("--drop-mapping-options", action="store_true", help=text)
    sub.add_argument("--retry", action="store_true", help="try again after following has stopped")
    sub = command(
        "cutover", "wait for the source's shutdown, and make the branch that follows it writable", _cut_over, "tenant"
    )
    sub.add_argument("--check", action="store_true", help="only check, and list the warnings")
    sub.add_argument("--force", action="store_true", help="go on with the commits that have arrived, compared or not")
    sub.add_argument("--timeout", type=_number, default=900, metavar="SECONDS", help="how long to wait (default: 900)")
    sub = command("export", "write a data directory for stock Postgres", _export, "timeline")
    sub.add_argument("--directory", type=Path, metavar="DIR", help="a new directory (default: tar on standard output)")
    sub.add_argument("--owner", metavar="USER", help="system user who gets the directory (default: you, or postgres for root)")
    sub.add_argument("--lsn", type=_lsn, help="LSN to export at (default: the end of the timeline)")
    _add_discard_option(sub)
    backup.add_backup_options(command("backup", "write or extend a backup that stock Postgres restores", backup.back_up))
    sub = command("verify-backup", "restore a backup with stock Postgres, and check it", lambda _, a: backup.verify(a))
    sub.set_defaults(find_cluster=lambda _: None)
    backup.add_verify_options(sub)
    sub = command("token", "print an authentication token for direct API requests", _token)
    sub.add_argument("scope", choices=[scope.value for scope in _SCOPES], help="scope of the token")
    sub.add_argument(
        "--expires-in",
        type=_number,
        default=TOKEN_LIFE_S,
        metavar="SECONDS",
        help="lifetime of the token (default: %(default)s)",
    )
    _add_programs(command, commands)
    sub = command(
        "completion", "print a script with which bash completes these commands", lambda *_: print(completion.script(parser))
    )
    sub.set_defaults(find_cluster=lambda _: None)
    return parser


def _add_history_commands(command: Callable[..., argparse.ArgumentParser]) -> None:
    def of_project(name: str, text: str, run: history_commands.Run) -> argparse.ArgumentParser:
        sub = command(name, text, lambda c, a: run(_history(c, a.name, a.branch or "-"), a))
        sub.add_argument("name", metavar="PROJECT", help="name or ID of the project")
        return sub

    history_commands.add_commands(of_project)


def _history(cluster: Cluster, project: str, branch: str) -> History:
    cluster.require_control_plane()
    return History(f"/control/v1/history/{cluster.tenant(project).project_id}/{quote(branch, safe='')}", cluster.control)


def _add_programs(command: Callable[..., argparse.ArgumentParser], commands: Any) -> None:
    def program(name: str, text: str, run: Run, options: Options, under: Any = commands) -> argparse.ArgumentParser:
        sub = command(name, text, run, under=under)
        sub.set_defaults(forwarded=options(sub), find_cluster=_cluster_if_selected)
        return sub

    sub = program("api-key", "create an API key and print it", programs.api_key, shared_options.api_key)
    sub.set_defaults(find_cluster=lambda _: None)  # the program writes its own audit event
    sub = program("check-bucket", "check all layers and WAL in the bucket", programs.check_bucket, shared_options.bucket_check)
    sub.set_defaults(problem="objects are corrupt or missing: see docs/operate/corruption.md")
    program("encryption-keys", "check or rewrap the bucket's keys", programs.encryption_keys, shared_options.encryption_keys)
    mirror = commands.add_parser("mirror", help="inspect the mirror, on its host")
    under = mirror.add_subparsers(required=True, metavar="{points,verify}", prog=mirror.prog)
    program("points", "show the times that can be restored", programs.mirror, lambda _: [], under)
    program("verify", "read a restore point and check its digests", programs.mirror, shared_options.restore_point, under)
    sub = program("migrate", "move a timeline without a control plane", programs.migrate, shared_options.migration)
    sub.set_defaults(problem="some safekeepers were down: run the command again when they are back")


def _import(cluster: Cluster, arguments: argparse.Namespace) -> Result:
    from neon_services.admin import transfer  # it loads psycopg and asyncio, which would double the time of other commands

    if arguments.local or arguments.data:
        raise ConfigError("only site.yml can put an imported timeline into service: with neon-local, use pg_dump and psql")
    return transfer.import_backup(cluster, arguments.tenant, sys.stdin.buffer, _consent(arguments))


def _add_source_options(parser: argparse.ArgumentParser, *, is_new: bool) -> None:
    def default(value: str) -> str:
        return f" (default: {value})" if is_new else ""

    parser.add_argument("--host", required=is_new, help="host name or address of the source; several, separated by commas")
    parser.add_argument("--port", help=f"port of the source, or one for each host{default('5432')}")
    parser.add_argument("--user", help=f"a role with REPLICATION on the source{default('postgres')}")
    parser.add_argument(
        "--dbname", help="database to log in to, and to connect to afterwards; logical replication copies no other"
    )
    parser.add_argument("--sslmode", help=f"libpq's sslmode{default('require, and prefer on loopback')}")
    parser.add_argument("--sslrootcert", metavar="FILE", help="certificate of the source's CA, or the word system")
    parser.add_argument("--password-stdin", action="store_true", help="read the role's password from standard input")
    _add_consent_options(parser)


def _add_discard_option(parser: argparse.ArgumentParser) -> None:
    text = "leave the rows of this unlogged table behind; * stands for any text; repeatable"
    parser.add_argument("--discard-unlogged", action="append", metavar="DATABASE.SCHEMA.NAME", help=text)


def _add_consent_options(parser: argparse.ArgumentParser) -> None:
    text = "keep this role's password although the source's pg_hba.conf does not admit it; repeatable"
    parser.add_argument("--allow-login", action="append", metavar="ROLE", help=text)
    _add_discard_option(parser)
    text = "accept other collation versions than the source's, and rebuild the affected indexes"
    parser.add_argument("--rebuild-indexes", action="store_true", help=text)
    text = "go on without this library that the source preloads; * stands for any text; repeatable"
    parser.add_argument("--drop-library", action="append", metavar="NAME", help=text)


def _consent(arguments: argparse.Namespace) -> dict[str, Any]:
    names = "allow_login", "discard_unlogged", "rebuild_indexes", "drop_library", "start_jobs", "drop_mapping_options"
    return {name: value for name in names if (value := getattr(arguments, name, None))}


def _login(arguments: argparse.Namespace, *, for_follower: bool) -> dict[str, str]:
    """Return the libpq parameters that the command line gives.

    A follower runs on another host, so it gets the certificate's text instead of a path.
    """
    login = {name: value for name in _LOGIN if (value := getattr(arguments, name))}
    if "://" in login.get("host", "") or "=" in login.get("host", ""):
        raise ConfigError("--host takes no connection string: use --port, --user, --dbname and --password-stdin")
    if not re.fullmatch("[0-9]+(, *[0-9]+)*", login.get("port", "0")):
        raise ConfigError(f"--port: {login['port']!r} is not a whole number")
    if arguments.password_stdin:
        login["password"] = getpass.getpass() if sys.stdin.isatty() else sys.stdin.read().removesuffix("\n")
    if for_follower and login.get("sslrootcert", "system") != "system":
        login["sslrootcert"] = read_file(Path(login["sslrootcert"])).decode(errors="replace")
    return login


def _import_project(cluster: Cluster, arguments: argparse.Namespace) -> Result:
    from neon_services.admin import transfer

    follows = arguments.follow != "no"
    if not follows and (arguments.slot or arguments.max_rate):
        raise ConfigError("--slot and --max-rate need --follow")
    names = {f"{kind}s": getattr(arguments, f"exclude_{kind}") for kind in ("schema", "table", "extension")}
    excludes = any(names.values()) or arguments.include_provider
    if excludes and arguments.follow != "logical":
        raise ConfigError("--exclude-schema, --exclude-table, --exclude-extension and --include-provider need --follow=logical")
    login = {"user": "postgres"} | _login(arguments, for_follower=follows)
    if follows:
        if "password" not in login and "PGPASSWORD" in os.environ:  # as libpq would in this process
            login["password"] = os.environ["PGPASSWORD"]
        options = {"method": arguments.follow, "slot": arguments.slot or "", "max_rate_mb": arguments.max_rate or 0}
        if excludes:
            options["exclude"] = names | {"of_provider": not arguments.include_provider}
        if accept := _consent(arguments):
            options["accept"] = accept
        return follow.follow(cluster, {"name": arguments.name, "source": login, **options})
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that it cleans up
    return transfer.import_project(
        cluster, arguments.name, {name: value for name, value in login.items() if value}, _consent(arguments)
    )


def _source(cluster: Cluster, arguments: argparse.Namespace) -> Result:
    return follow.source(
        cluster, arguments.tenant, _login(arguments, for_follower=True), _consent(arguments), retry=arguments.retry
    )


def _verify_source(cluster: Cluster, arguments: argparse.Namespace) -> Result:
    return follow.verify(cluster, arguments.tenant, {"max_rate_mb": arguments.max_rate, "recopy": arguments.recopy})


def _cut_over(cluster: Cluster, arguments: argparse.Namespace) -> Result:
    return follow.cut_over(cluster, arguments.tenant, arguments.timeout, force=arguments.force, check_only=arguments.check)


def _export(cluster: Cluster, arguments: argparse.Namespace) -> Result | None:
    from neon_services.admin import transfer
    from neon_services.admin.stock_tar import rewriting

    name, discarded = arguments.timeline, arguments.discard_unlogged or []
    if arguments.directory is not None:
        signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that it cleans up
        return transfer.export_directory(cluster, name, arguments.lsn, arguments.directory, arguments.owner, discarded)
    if arguments.owner is not None:
        raise ConfigError("--owner needs --directory")
    with rewriting(sys.stdout.buffer, cluster.settings(cluster.timeline(name)[1])) as target:
        transfer.export(cluster, name, arguments.lsn, target, discarded)
    return None


def _token(cluster: Cluster, arguments: argparse.Namespace) -> Result:
    return Result(message=cluster.client.sign(Scope(arguments.scope), arguments.expires_in))


def _node(kind: str, node_id: str, *addresses: str) -> Node:
    if not node_id.isdecimal():
        raise ConfigError(f"--{kind}: {node_id!r} is not a node id")
    http, *pg = (parse_endpoint(address, what=f"--{kind}") for address in addresses)
    return Node(kind, int(node_id), http, pg[0] if pg else None)


def find_cluster(arguments: argparse.Namespace) -> Cluster:
    """Return the cluster that the command line selects. Raises ConfigError."""
    if arguments.local or arguments.data:
        data = arguments.data or DEFAULT_DATA
        try:
            port = int(json.loads(read_local_state(data))["ports"]["control plane"])
        except (ValueError, KeyError, TypeError):
            raise ConfigError(f"{data / 'state.json'} names no control plane: start neon-local with that directory") from None
        return Cluster(Client(data / "tokens" / "signing.pem", {}), Endpoint(HOST, port))
    nodes = [_node(PAGESERVER, *words) for words in arguments.pageserver]
    nodes += [_node(SAFEKEEPER, *words) for words in arguments.safekeeper]
    if not arguments.control_plane and not nodes:
        raise ConfigError("no cluster selected: add --local for neon-local, or run `sudo neon-admin` on a control plane's host")
    files = {Scope.SAFEKEEPER_DATA: arguments.safekeeper_token_file, Scope.PAGESERVER_API: arguments.pageserver_token_file}
    client = Client(arguments.signing_key, {scope: path for scope, path in files.items() if path})
    control_plane = parse_endpoint(arguments.control_plane, what="--control-plane") if arguments.control_plane else None
    return Cluster(client, control_plane, nodes)


def _cluster_if_selected(arguments: argparse.Namespace) -> Cluster | None:
    selected = arguments.local or arguments.data or arguments.control_plane or arguments.pageserver
    return find_cluster(arguments) if selected else None


def main(argv: list[str] | None = None) -> int:
    arguments = make_parser().parse_args(argv)

    def run() -> Outcome:
        cluster = arguments.find_cluster(arguments)
        with audited(cluster, arguments, sys.argv[1:] if argv is None else argv) as command:
            result: Outcome = arguments.run(cluster, arguments)
            command.outcome = "failed" if result and result.status else "succeeded"
        return result

    return finish(run, as_json=arguments.output == "json")


if __name__ == "__main__":
    sys.exit(main())
