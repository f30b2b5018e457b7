"""A bash completion script, generated from a parser so that it cannot fall behind the commands."""

import argparse
import shlex
from collections.abc import Iterator

_SCRIPT = """_neon_admin() {{
  local -A words=(
{words}
  )
  local command=. word
  for word in "${{COMP_WORDS[@]:1:COMP_CWORD-1}}"; do
    [[ ${{words["$command $word"]+known}} ]] && command+=" $word"
  done
  mapfile -t COMPREPLY < <(compgen -W "${{words[$command]}}" -- "${{COMP_WORDS[COMP_CWORD]}}")
}}
complete -o default -F _neon_admin neon-admin"""


def _words(parser: argparse.ArgumentParser, command: str) -> Iterator[tuple[str, list[str]]]:
    """Yield each command with the words that can follow it. argparse has no public way to list its arguments."""
    words: list[str] = []
    for action in parser._actions:
        if action.help != argparse.SUPPRESS:
            words += action.option_strings or action.choices or ()
        if isinstance(action, argparse._SubParsersAction):
            for name, subcommand in action.choices.items():
                yield from _words(subcommand, f"{command} {name}")
    yield command, words


def script(parser: argparse.ArgumentParser) -> str:
    lines = (f"    [{shlex.quote(command)}]={shlex.quote(' '.join(words))}" for command, words in _words(parser, "."))
    return _SCRIPT.format(words="\n".join(lines))
