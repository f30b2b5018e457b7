"""A story whose steps share one deployment. Each step can also run without the others, by its name."""

from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

from tests.stories.cluster import say


@dataclass(frozen=True)
class Steps:
    deployed: Callable[[], AbstractContextManager[Any]]
    #: In the order in which they run. Each gets what ``deployed`` yields, and must not rely on an earlier step.
    by_name: dict[str, Callable[[Any], None]]

    def __call__(self, chosen: Collection[str] = ()) -> None:
        with self.deployed() as deployment:
            for name, step in self.by_name.items():
                if name in chosen or not chosen:
                    say(f"-- {name}")
                    step(deployment)
