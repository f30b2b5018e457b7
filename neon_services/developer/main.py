"""Find out why a branch was slow, check a migration, and undo a mistake, with the rights of an API key."""

import argparse
import io
import json
import os
import sys
from datetime import UTC, datetime
from importlib import import_module, metadata
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

from . import commands
from .api import Api
from .errors import ConfigError
from .history import History
from .output import finish, printable, tell

_EPILOG = """Exit status: 0 done, 1 failed, 2 wrong usage, 3 the output lists problems or the check has failed,
4 the check is incomplete."""


def _version() -> str:
    whole = __package__.rpartition(".")[0]
    return import_module(whole).__version__ if whole else metadata.version("neon-services-dev")


def _add_global_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that may stand before or after the command, as in neonctl."""
    group = parser.add_argument_group("project and API", argument_default=argparse.SUPPRESS)
    text = "ID or name (default: that in the context file, NEON_PROJECT_ID, or the key's only project)"
    group.add_argument("--project-id", type=commands.name, metavar="ID", help=text)
    group.add_argument("--api-host", metavar="URL", help="the URL of /api/v2 (default: NEON_API_HOST)")
    group.add_argument("--api-key", metavar="KEY", help="default: NEON_API_KEY")
    text = "of `neonctl set-context`, with a project and a branch (default: the nearest .neon)"
    group.add_argument("--context-file", type=Path, metavar="FILE", help=text)


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser("neon-dev", description=__doc__, epilog=_EPILOG, allow_abbrev=False)
    parser.add_argument("--version", action="version", version=f"neon-dev {_version()}")
    commands.add_output(parser)
    _add_global_options(parser)
    parser.set_defaults(output="table", project_id=None, api_host=None, api_key=None, context_file=None)
    under = parser.add_subparsers(required=True, title="commands", metavar="COMMAND")

    def command(name: str, text: str, run: commands.Run) -> argparse.ArgumentParser:
        sub = under.add_parser(name, help=text, description=text, epilog=_EPILOG, allow_abbrev=False)
        sub.set_defaults(run=run)
        _add_global_options(sub)
        return sub

    commands.add_commands(command)
    return parser


def _nearest_context_file() -> Path | None:
    """Search upward as neonctl does, which stops below the home directory and the root."""
    here = Path.cwd()
    for directory in (here, *here.parents):
        if directory != here and directory in (Path(os.path.expanduser("~")), directory.parent):  # noqa: PTH111 - it cannot fail
            break
        if (directory / ".neon").is_file():
            return directory / ".neon"
    return None


def _context(path: Path | None) -> tuple[str | None, str | None]:
    """Return the project and the branch of a context file. Raises ConfigError, because the default may be production."""
    try:
        context = json.loads(path.read_bytes()) if path else {}
        return context.get("projectId"), context.get("branch") or context.get("branchId")
    except (OSError, ValueError, AttributeError) as error:
        raise ConfigError(f"cannot read the context file {path}: {error}") from None


def _find(api: Api, path: str, wanted: str) -> str:
    """Return the ID for an ID or a name in a list. What the key does not see is returned as it is, so that the API says why."""
    kind = path.rpartition("/")[2]
    listed = api("GET", f"{path}?{urlencode({'search': wanted, 'limit': 400})}")[kind]
    found = [one["id"] for one in listed if one["id"] == wanted] or [one["id"] for one in listed if one["name"] == wanted]
    if len(found) > 1:
        raise ConfigError(f"{len(found)} {kind} are called {wanted!r}: use one of the IDs {', '.join(found)}")
    return str(found[0]) if found else wanted


def _only_project(api: Api) -> str:
    projects = api("GET", "/projects?limit=2")["projects"]
    if len(projects) != 1:
        raise ConfigError(f"the API key sees {'several projects: name one with --project-id' if projects else 'no project'}")
    return str(projects[0]["id"])


def _history(arguments: argparse.Namespace) -> History:
    api = Api(lambda what: tell(f"waiting: {printable(what)}"), arguments.api_host, arguments.api_key)
    linked_project, linked_branch = _context(arguments.context_file or _nearest_context_file())
    session: Any = api("GET", "/session")
    wanted = arguments.project_id or linked_project or os.environ.get("NEON_PROJECT_ID", "").strip()
    project = _find(api, "/projects", wanted) if wanted else _only_project(api)
    branches = f"/projects/{quote(project, safe='')}/branches"
    if wanted := arguments.branch or (linked_branch if linked_project in (None, wanted, project) else None):
        branch = _find(api, branches, wanted)
    else:
        branch = session["branch_id"] or next(one["id"] for one in api("GET", branches)["branches"] if one["default"])
    return History(
        f"{branches}/{quote(branch, safe='')}/history",
        api.request,
        lambda attempt: api.retrying(attempt, "the API has not answered yet"),
        lambda name: _find(api, branches, name),
        datetime.fromtimestamp(session["now_ms"] / 1000, UTC),  # a laptop's clock may be wrong
    )


def main(argv: list[str] | None = None) -> int:
    arguments = make_parser().parse_args(argv)
    if isinstance(sys.stdout, io.TextIOWrapper):  # on Windows, a redirected one has a code page that lacks most characters
        sys.stdout.reconfigure(encoding="utf-8")
    return finish(lambda: arguments.run(_history(arguments), arguments), as_json=arguments.output == "json")


if __name__ == "__main__":
    sys.exit(main())
