"""The flags of every command, from its argparse parser."""

import argparse
import importlib
import os
import tomllib
from collections.abc import Iterator
from unittest import mock

from tools.reference.pages import ROOT, codes, plain, table

#: Commands that are run as ``python -m MODULE``.
_MODULES = ("neon_services.local.recovery_drill", "neon_services.storage_scrubber.probe")
#: The manual has these as subcommands of neon-admin.
_BEHIND_ADMIN = ("neon-keys", "storage_scrubber")
#: Defaults that are computed from the machine, by command and destination.
_DERIVED = {("compute_agent", "max_running"), ("compute_agent", "compute_units"), ("neon-local", "data")}


class _Built(BaseException):
    """Leaves a command's main() with its parser, before it parses anything."""


def parser_of(module: str) -> argparse.ArgumentParser:
    """Return the parser that the module's main() builds."""
    main = importlib.import_module(module).main
    with (
        mock.patch.dict(os.environ, {"PYTHONHASHSEED": "0"}, clear=True),
        mock.patch.object(os, "execv", side_effect=RuntimeError("a command executes itself again, as for another hash seed")),
        mock.patch.object(argparse.ArgumentParser, "parse_known_args", autospec=True, side_effect=_Built) as parse,
    ):
        try:
            main()
        except _Built:
            return parse.call_args.args[0]
    raise LookupError(f"{module}.main() parses no command line")


def _name(action: argparse.Action) -> str:
    metavar = " ".join(action.metavar) if isinstance(action.metavar, tuple) else action.metavar or action.dest.upper()
    value = "{" + ",".join(map(str, action.choices)) + "}" if action.choices else metavar
    if not action.option_strings:
        return f"`{value}`"
    *aliases, last = action.option_strings
    return codes([*aliases, last if action.nargs == 0 else f"{last} {value}"])


def _default(command: str, action: argparse.Action) -> str:
    value = action.default
    if action.required and action.nargs != argparse.ZERO_OR_MORE:  # Python versions disagree about those
        return "**required**"
    if (command, action.dest) in _DERIVED:
        return "*derived*"
    if action.nargs == 0 or value in (None, "", [], argparse.SUPPRESS):
        return ""
    return codes(value if isinstance(value, list | tuple) else [value])


def _rows(command: str, parser: argparse.ArgumentParser, inherited: frozenset[str]) -> Iterator[tuple[str, ...]]:
    """Yield the name, default and help of each argument, then those of each subcommand below a row with its name."""
    for action in parser._actions:
        hidden = action.help == argparse.SUPPRESS or inherited.intersection(action.option_strings)
        if not hidden and not isinstance(action, argparse._SubParsersAction):
            text = (action.help or "") % (vars(action) | {"prog": command})
            yield _name(action), _default(command, action), plain(text.replace(f"{ROOT}/", ""))
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            summaries = {choice.dest: choice.help or "" for choice in action._choices_actions}
            for name, child in action.choices.items():
                yield f"**{command} {name}**", "", plain(summaries.get(name, ""))
                yield from _rows(f"{command} {name}", child, inherited.union(parser._option_string_actions))


def regions() -> dict[str, str]:
    """Return a table of flags for each command."""
    scripts = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["scripts"]
    modules = {name: target.partition(":")[0] for name, target in scripts.items() if name not in _BEHIND_ADMIN}
    modules |= {module.rpartition(".")[2]: module for module in _MODULES}
    common = frozenset({"--help", "--version"})
    return {name: table(("flag", "default", "description"), _rows(name, parser_of(m), common)) for name, m in modules.items()}
