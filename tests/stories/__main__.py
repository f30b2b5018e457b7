"""Run the named stories, parts or steps, or all parts: ``python -m tests.stories recover``. KEEP=1 keeps failed hosts."""

import sys
from collections.abc import Callable, Sequence

from tests.stories import (
    acme,
    alerts,
    backups,
    debian,
    deploy,
    disks,
    interruptions,
    majors,
    mirror,
    one_address,
    outside,
    real_kernel,
    recover,
    released,
    runbooks,
    safekeepers,
    secrets,
    servers,
    sessions,
    three_servers,
    transfer,
    typed,
    untailored,
)
from tests.stories.cluster import say
from tests.stories.steps import Steps

#: The parts of each story. A part makes its own cluster, so it can run alone.
STORIES: dict[str, dict[str, Callable[..., None]]] = {
    story.__name__.rpartition(".")[2]: getattr(story, "PARTS", None) or {story.NAME: story.run}
    for story in (
        recover,
        mirror,
        safekeepers,
        released,
        typed,
        three_servers,
        sessions,
        majors,
        debian,
        secrets,
        acme,
        disks,
        alerts,
        backups,
        runbooks,
        transfer,
        servers,
        one_address,
        outside,
        deploy,
        interruptions,
        real_kernel,
        untailored,
    )
}
PARTS = {name: run for parts in STORIES.values() for name, run in parts.items()}
#: The part that each step belongs to.
STEPS = {step: name for name, run in PARTS.items() if isinstance(run, Steps) for step in run.by_name}
#: In no shard: they take longer than CI may.
BY_HAND = {real_kernel.NAME, untailored.NAME}


def choose(names: Sequence[str]) -> dict[str, list[str]]:
    """Return the parts to run, each with the steps to which it is limited. The steps of one part share its deployment."""
    if unknown := [name for name in names if name not in STORIES | PARTS | STEPS]:
        sys.exit(f"there is no story {', '.join(unknown)}; there are {', '.join(STORIES | PARTS | STEPS)}")
    chosen: dict[str, list[str]] = {}
    for name in names:
        if name in STEPS:
            chosen.setdefault(STEPS[name], []).append(name)
    return chosen | {part: [] for name in names if name not in STEPS for part in STORIES.get(name, [name])}


def main() -> None:
    for name, steps in choose(sys.argv[1:] or [part for part in PARTS if part not in BY_HAND]).items():
        say(f"== {name}")
        PARTS[name](steps) if steps else PARTS[name]()


if __name__ == "__main__":
    main()
