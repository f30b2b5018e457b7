"""Run the stories that are named, or all: ``python -m tests.stories recover``. With KEEP=1 the hosts stay when one fails."""

import sys

from tests.stories import alerts, deploy, disks, interruptions, postgres, recover, safekeepers, secrets, servers, upgrade
from tests.stories.cluster import say

STORIES = {
    story.NAME: story.run
    for story in (recover, safekeepers, upgrade, postgres, secrets, disks, alerts, servers, deploy, interruptions)
}


def main() -> None:
    unknown = [name for name in sys.argv[1:] if name not in STORIES]
    if unknown:
        sys.exit(f"there is no story {', '.join(unknown)}; there are {', '.join(STORIES)}")
    for name in sys.argv[1:] or STORIES:
        say(f"== {name}")
        STORIES[name]()


if __name__ == "__main__":
    main()
