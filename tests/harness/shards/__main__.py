"""Run shards, or parts of them. Without names: what CI runs for this commit."""

import argparse
import shlex
import subprocess
import sys
from collections.abc import Sequence
from itertools import chain

from tests.harness.shards import PARTS, REPOSITORY, SHARDS, Part, choice
from tests.releases import LAST_RELEASE


def run(parts: Sequence[Part], beside: Sequence[str] = ()) -> int:
    """Two at a time, the longest first, because hardly any part keeps two cores busy. The exit status."""
    longest_first = sorted(parts, key=lambda part: -part.cost)
    commands = [shlex.join(part.argv) for part in longest_first]
    return subprocess.run(["tools/beside", *beside, *commands], cwd=REPOSITORY, check=False).returncode


def explain(heading: str, paths: Sequence[str], parts: Sequence[Part]) -> None:
    names = choice.called_for(paths)
    print(f"{heading}: {', '.join(names) or 'no shard'}")
    if left_out := [SHARDS[name].quick.name for name in names if SHARDS[name].quick not in parts]:
        print(f'there is no time for: make shard SHARD="{" ".join(left_out)}"')


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.harness.shards", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="SHARD", help="a shard, or a part of one")
    parser.add_argument("--all", action="store_true", help="every shard")
    parser.add_argument("--affected", action="store_true", help="the quick parts that the working tree's changes call for")
    parser.add_argument("--base", metavar="COMMIT", help="with --affected: what the changes are compared with")
    parser.add_argument("--list", action="store_true", help="only say what would run; alone, list the shards too")
    parser.add_argument("--beside", action="append", default=[], metavar="COMMAND", help="run this as one more part, first")
    arguments = parser.parse_args()
    if unknown := [name for name in arguments.names if name not in SHARDS | PARTS]:
        parser.error(f"there is no shard or part {', '.join(unknown)}: `make shards` lists them")
    if bool(arguments.names) + arguments.affected + arguments.all > 1:
        parser.error("give only one of: names of shards, --affected, --all")
    if arguments.base and (not arguments.affected or arguments.base.startswith("-")):
        parser.error("--base takes a commit, and needs --affected")
    try:
        if arguments.affected:
            base = arguments.base or choice.default_base(REPOSITORY)
            paths = choice.changed_paths(REPOSITORY, base)
            parts = choice.for_change(paths, REPOSITORY)
            explain(f"compared with {base}, the working tree calls for", paths, parts)
        elif names := list(SHARDS) if arguments.all else arguments.names:
            named = (SHARDS[name].parts if name in SHARDS else [PARTS[name]] for name in names)
            parts = list(dict.fromkeys(chain(*named)))
        else:
            for name, shard in SHARDS.items() if arguments.list else ():
                print(f"{name:17} {', '.join(f'{part.name} ({part.cost})' for part in shard.parts)}")
            paths = choice.changed_paths(REPOSITORY, LAST_RELEASE)
            parts = choice.for_ci(paths)
            explain("the changes since the last release call for", paths, parts)
    except subprocess.CalledProcessError:
        parser.error("git could not list the changes. Check the commit, or run git fetch --unshallow in a shallow clone")
    print(f"to run, about {sum(part.cost for part in parts)} minutes of one core:", *(part.name for part in parts), flush=True)
    return 0 if arguments.list else run(parts, arguments.beside)


if __name__ == "__main__":
    sys.exit(main())
