"""``python -m tests.oracles.differential``: run generated or saved scripts, and shrink the first that fails."""

import argparse
import itertools
import os
import platform
import random
import sys
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from debian_images.shell import say
from neon_services.local.processes import installed_majors
from tests.harness import profile
from tests.oracles.differential import logical
from tests.oracles.differential.bench import Bench, running_bench
from tests.oracles.differential.generator import generate, with_follower, with_readers, with_upgrades
from tests.oracles.differential.script import UPGRADES, Script
from tests.oracles.differential.shrink import Failure, Shrinker

#: The run without arguments, as in CI: seeds with their numbers of steps.
#: A change of the generator changes their scripts.
FIXED_RUN = {5: 150, 63: 50, 168: 150}
_STEPS, _TELLING_STEPS = 300, 100
_FAILURES = Path(__file__).resolve().parents[3] / "build" / "differential"

Batch = dict[str, Script]


def parse_arguments(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Run the same SQL on an endpoint and on a stock Postgres, and compare.")
    parser.add_argument("scripts", nargs="*", type=Path, help="saved scripts to run instead of generated ones")
    parser.add_argument("--seed", type=int, help="the seed; with --seconds the first one")
    parser.add_argument("--steps", type=int, help=f"steps for each seed (default {_STEPS})")
    parser.add_argument("--seconds", type=float, help="begin further seeds until this time has passed")
    parser.add_argument("--shrink", type=int, default=100, metavar="RUNS", help="runs to spend on shrinking (default 100)")
    parser.add_argument(
        "--standbys",
        action=argparse.BooleanOptionalAction,
        help="give each endpoint a standby, which `kill compute` promotes (the default, except with --upgrades)",
    )
    parser.add_argument("--follow", type=int, metavar="STEPS", help="add a step `follow` before every so many")
    parser.add_argument("--readers", type=int, metavar="STEPS", help="add a step `readers` after every so many")
    parser.add_argument("--upgrades", action="store_true", help="begin on the oldest major, and upgrade to each newer one")
    parser.add_argument("--logical", action="store_true", help="instead, migrate a stock server that is followed logically")
    options = parser.parse_args(arguments)
    if options.upgrades and (options.standbys or len(installed_majors()) < 2):
        parser.error("--upgrades takes no --standbys, and needs several majors: run it with tests.harness.majors")
    if options.standbys is None:
        options.standbys = profile.ENDPOINT["standby"] and not options.upgrades
    if outside := [str(path) for path in options.scripts if path.is_absolute() or ".." in path.parts or not path.is_file()]:
        parser.error(f"{', '.join(outside)}: give the relative path of a file in the clone, because the test sees no others")
    if options.scripts and (options.seed, options.steps, options.seconds) != (None, None, None):
        parser.error("saved scripts take no --seed, --steps or --seconds")
    return options


def fixed_run() -> Batch:
    """Its shortest script also has readers."""
    scripts = {f"seed-{seed}": generate(seed, steps) for seed, steps in FIXED_RUN.items()}
    shortest = min(scripts, key=lambda name: len(scripts[name].steps))
    return scripts | {shortest: with_readers(scripts[shortest], 25)}


def batches(options: argparse.Namespace) -> Iterator[Batch]:
    """Scripts by name. Each batch gets a system of its own, so that a long run does not fill the disk."""
    if options.scripts:
        yield {path.stem: Script.parse(path.read_text()) for path in options.scripts}
    elif (options.seed, options.steps, options.seconds) == (None, None, None):
        yield fixed_run()
    else:
        deadline = time.monotonic() + (options.seconds or 0)
        for seed in itertools.count(random.randrange(1 << 32) if options.seed is None else options.seed):
            yield {f"seed-{seed}": generate(seed, options.steps or _STEPS)}
            if time.monotonic() >= deadline:
                return


def report(bench: Bench, name: str, script: Script, failure: Failure, attempts: int) -> None:
    """Print the failure, shrink the script, and save it. The saved file is always the shortest found so far."""
    step = script.steps[failure.steps - 1] if failure.steps else "the start"
    say(f"error: {name} differs after {failure.steps} steps, at: {step}\n{failure.detail}")
    path = _FAILURES / f"{name}-pg{bench.major}.txt"
    path.parent.mkdir(parents=True, exist_ok=True)

    def save() -> None:
        path.write_text("".join(f"# {line}\n" for line in shrinker.failure.detail.splitlines()) + str(shrinker.script))

    def run(candidate: Script) -> Failure | None:
        save()
        say(f"shrinking: {len(shrinker.script.steps)} steps fail, trying {len(candidate.steps)}")
        return bench.run(candidate)

    shrinker = Shrinker(script, failure, run, attempts)
    shrinker.shrink()
    save()
    saved, majors = path.relative_to(_FAILURES.parents[1]), sorted(installed_majors())
    module = f"tests.oracles.differential {'' if bench.has_standbys else '--no-standbys '}{saved}"
    command = f"NEON_RELEASE={platform.freedesktop_os_release()['VERSION_CODENAME']} python -m {module}"
    if os.environ.get("NEON_PG_DISTRIB_DIR"):
        command = f"python -m tests.harness.majors {'--conda ' if len(majors) > 1 else ''}{','.join(map(str, majors))} {module}"
    say(f"{path.read_text()}\nto run it again: {command}")


def check_that_it_did_something(tally: Counter[str]) -> None:
    """Two servers that refuse everything are equal too. Short scripts may do little."""
    if tally["steps"] >= _TELLING_STEPS:
        assert tally["statements that succeeded"] > tally["statements that failed alike"], "most statements failed"
        assert tally["xids mapped"], "the sides never took equally many xids, so none was compared"


def main(arguments: list[str]) -> int:
    """The exit status."""
    options = parse_arguments(arguments)
    profile.enter("tests.oracles.differential", arguments)
    if options.logical:
        say(f"no difference: {dict(logical.run(options.seed or 0, options.steps or _STEPS))}")
        return 0
    oldest, *newer = sorted(installed_majors())
    for batch in batches(options):
        upgrades = options.upgrades or any(step.action in UPGRADES for script in batch.values() for step in script.steps)
        with running_bench(standbys=options.standbys and not upgrades, major=oldest if upgrades else None) as bench:
            for name, plain in batch.items():
                script = with_readers(plain, options.readers) if options.readers else plain
                script = with_follower(script, options.follow) if options.follow else script
                script = with_upgrades(script, newer) if options.upgrades else script
                say(f"Postgres {bench.major}, {name}, {len(script.steps)} steps, {script.start or 'new project'}")
                begun = time.monotonic()
                if failure := bench.run(script):
                    report(bench, name, script, failure, options.shrink)
                    return 1
                done = ", ".join(f"{count} {what}" for what, count in sorted(bench.tally.items()))
                say(f"no difference in {time.monotonic() - begun:.0f} s: {done}")
                check_that_it_did_something(bench.tally)
                assert bench.tally["upgrades"] or not options.upgrades, "no branch was upgraded"
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
