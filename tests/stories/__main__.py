"""Run the named stories or parts, or those of the shards: ``python -m tests.stories recover``. KEEP=1 keeps failed hosts."""

import sys
from collections.abc import Callable

from tests.stories import (
    alerts,
    backups,
    debian,
    deploy,
    disks,
    failover,
    interruptions,
    majors,
    mirror,
    one_address,
    postgres,
    real_kernel,
    recover,
    released,
    runbooks,
    safekeepers,
    secrets,
    servers,
    sessions,
    three_servers,
    typed,
    upgrade,
)
from tests.stories.cluster import say

#: The parts of each story. A part makes its own cluster, so it can run alone.
STORIES: dict[str, dict[str, Callable[[], None]]] = {
    story.__name__.rpartition(".")[2]: getattr(story, "PARTS", None) or {story.NAME: story.run}
    for story in (
        recover,
        mirror,
        safekeepers,
        upgrade,
        released,
        typed,
        three_servers,
        postgres,
        sessions,
        majors,
        debian,
        secrets,
        disks,
        alerts,
        backups,
        runbooks,
        servers,
        failover,
        one_address,
        deploy,
        interruptions,
        real_kernel,
    )
}
PARTS = {name: run for parts in STORIES.values() for name, run in parts.items()}
#: In no shard: they take longer than CI may.
BY_HAND = {real_kernel.NAME}


def main() -> None:
    unknown = [name for name in sys.argv[1:] if name not in STORIES | PARTS]
    if unknown:
        sys.exit(f"there is no story {', '.join(unknown)}; there are {', '.join(STORIES | PARTS)}")
    for name in sys.argv[1:] or [part for part in PARTS if part not in BY_HAND]:
        for part in STORIES.get(name, [name]):
            say(f"== {part}")
            PARTS[part]()


if __name__ == "__main__":
    main()
