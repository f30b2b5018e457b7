"""Joins the records of blocking transactions into trees. Pure."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from neon_services.protocols.query_history import Block

_PAUSE_S = 3  # a transaction that blocks again after a longer time begins another pile-up
_DEPTH_MAX, _LINES_MAX = 8, 50


@dataclass(frozen=True, slots=True)
class Line:
    """A ``LockingSession`` with the ID of its statement."""

    depth: int
    count: int
    pid: int | None
    application: str
    state: str
    statement: str


@dataclass(frozen=True, slots=True)
class Tree:
    start: int
    end: int
    waited_s: int  #: summed over the waiters
    lines: list[Line]


def _grouped(blocks: Iterable[Block], key: Callable[[Block], object]) -> list[list[Block]]:
    groups = defaultdict[object, list[Block]](list)
    for block in blocks:
        groups[key(block)].append(block)
    return list(groups.values())


def _weight(blocks: Iterable[Block]) -> int:
    return sum((one.end - one.start) * one.count for one in blocks)


def _episodes(blocks: Iterable[Block]) -> list[list[Block]]:
    """Group the records by the blocking transaction, and divide a group where it pauses."""
    episodes = list[list[Block]]()
    for group in _grouped(blocks, lambda one: (one.pid, one.began)):
        end = -_PAUSE_S - 1
        for block in sorted(group, key=lambda one: one.start):
            if block.start > end + _PAUSE_S:
                episodes.append([])
            episodes[-1].append(block)
            end = max(end, block.end)
    return episodes


class _Forest:
    def __init__(self, blocks: list[Block]) -> None:
        self._of_waiters = {group[0].pid: group for group in _grouped(filter(lambda b: b.is_waiting, blocks), lambda b: b.pid)}
        self.attached: set[int] = set()  # the identities of the records that some tree has

    def tree(self, episode: list[Block]) -> Tree:
        seconds = Counter[tuple[str, str]]()
        for block in episode:
            seconds[block.state, block.statement] += block.end - block.start
        lines = [Line(0, 1, episode[0].pid or None, episode[0].application, *seconds.most_common(1)[0][0])]
        waited_s = self._add_waiters(episode, [episode[0].pid], lines)
        return Tree(min(one.start for one in episode), max(one.end for one in episode), waited_s, lines)

    def _add_waiters(self, blocks: list[Block], path: list[int], lines: list[Line]) -> int:
        self.attached.update(map(id, blocks))
        waited_s = _weight(blocks)
        groups = _grouped(blocks, lambda one: (one.waiter_application, one.waiter_statement, one.mode))
        for group in sorted(groups, key=lambda group: (not any(one.waiter_pid for one in group), -_weight(group))):
            if len(lines) >= _LINES_MAX:
                break
            first, pids = group[0], sorted({one.waiter_pid for one in group} - {0, *path})
            # A session is recorded on its own for as long as it blocks others, and with its like otherwise.
            count = max(sum(o.count for o in group if o.start <= one.start < o.end) for one in group[:100])
            state, pid = f"waiting for {first.mode}", next(iter(pids), None)
            lines.append(Line(len(path), count, pid, first.waiter_application, state, first.waiter_statement))
            start, end = min(one.start for one in group), max(one.end for one in group)
            below = [one for pid in pids for one in self._of_waiters.get(pid, ()) if one.start < end and one.end > start]
            if below and len(path) < _DEPTH_MAX:
                waited_s += self._add_waiters(below, [*path, below[0].pid], lines)
        return waited_s


def trees(blocks: list[Block]) -> list[Tree]:
    """Return a tree for each transaction that has blocked others without waiting itself, with the longest waits first."""
    forest = _Forest(blocks)
    found = [forest.tree(episode) for episode in _episodes(one for one in blocks if not one.is_waiting)]
    for episode in _episodes(one for one in blocks if id(one) not in forest.attached):  # as in a deadlock, which has no root
        if id(episode[0]) not in forest.attached:
            found.append(forest.tree(episode))
    return sorted(found, key=lambda tree: -tree.waited_s)
