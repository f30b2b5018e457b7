"""An immutable B-tree by layer name. A changed tree shares all other nodes with the old one, so a change costs O(log n).

What is derived from a node, such as its bounds or its part of the index, is computed once and shared in the same way. The order
is that of the names as text, as in an index.
"""

import itertools
from bisect import bisect_left, bisect_right
from collections.abc import Callable, ItemsView, Iterable, Iterator, Mapping, ValuesView
from typing import Any, Generic, TypeVar, cast

from neon_services.pageserver.layers.names import LayerName

V = TypeVar("V")
T = TypeVar("T")

WIDTH = 16  #: entries of a node at most; a read in C looks at all of them


class Node(Generic[V]):
    """A node of the tree. A leaf has ``items``, and any other node ``children``. ``texts`` has the first name of each."""

    __slots__ = ("_derived", "children", "count", "items", "texts")

    def __init__(self, entries: list[tuple[str, Any]], *, is_leaf: bool) -> None:
        self.texts, values = [text for text, _ in entries], [value for _, value in entries]
        self.items: list[tuple[LayerName, V]] = values if is_leaf else []
        self.children: list[Node[V]] = [] if is_leaf else values
        self.count: int = len(self.items) + sum(child.count for child in self.children)
        self._derived: dict[object, Any] = {}

    def derived(self, derive: "Callable[[Node[V]], T]") -> T:
        if derive not in self._derived:
            self._derived.setdefault(derive, derive(self))  # another thread may have been faster, and C may point to its value
        return cast(T, self._derived[derive])

    def leaves(self) -> "Iterator[Node[V]]":
        if self.items:
            yield self
        for child in self.children:
            yield from child.leaves()

    def entries(self) -> list[tuple[str, Any]]:
        return list(zip(self.texts, self.children or self.items, strict=True))


def _nodes(entries: list[tuple[str, Any]], *, is_leaf: bool) -> list[Node[Any]]:
    parts = -(-len(entries) // WIDTH)
    cuts = [len(entries) * number // parts for number in range(parts + 1)] if entries else []
    return [Node(entries[first:last], is_leaf=is_leaf) for first, last in itertools.pairwise(cuts)]


def _parents(children: list[Node[V]]) -> list[Node[V]]:
    return _nodes([(child.texts[0], child) for child in children], is_leaf=False)


def _changed(node: Node[V], changes: list[tuple[str, tuple[LayerName, V] | None]]) -> list[Node[V]]:
    """Return the nodes that replace a node after the changes. The changes must be sorted, and None removes a name."""
    if not node.children:
        entries = dict(node.entries()) | dict(changes)
        return _nodes([(text, entries[text]) for text in sorted(entries) if entries[text] is not None], is_leaf=True)
    cuts = [0, *(bisect_left(changes, text, key=lambda change: change[0]) for text in node.texts[1:]), len(changes)]
    children: list[Node[V]] = []
    for child, (first, last) in zip(node.children, itertools.pairwise(cuts), strict=True):
        for new in _changed(child, changes[first:last]) if first < last else [child]:
            if children and len(children[-1].texts) + len(new.texts) <= WIDTH // 2:  # or removals would leave it sparse
                children += _nodes(children.pop().entries() + new.entries(), is_leaf=not new.children)
            else:
                children.append(new)
    return _parents(children)


def _height(node: Node[V]) -> int:
    return 1 + _height(node.children[0]) if node.children else 0


def _unshared_leaves(old: Node[V], new: Node[V]) -> list[list[Node[V]]]:
    """Return, for each of the two trees, the leaves that it does not share with the other, in order."""
    sides, heights = [[old], [new]], [_height(old), _height(new)]
    while True:
        shared = set(sides[0]).intersection(sides[1])
        sides = [[node for node in side if node not in shared] for side in sides]
        if not (top := max(heights)):
            return sides
        for n in (n for n in (0, 1) if heights[n] == top):
            sides[n], heights[n] = [child for node in sides[n] for child in node.children], top - 1


class _Items(ItemsView[LayerName, V]):
    _mapping: "LayerTree[V]"

    def __iter__(self) -> Iterator[tuple[LayerName, V]]:
        return itertools.chain.from_iterable(leaf.items for leaf in self._mapping.root.leaves())


class _Values(ValuesView[V]):
    _mapping: "LayerTree[V]"

    def __iter__(self) -> Iterator[V]:
        return (value for _, value in self._mapping.items())


class LayerTree(Mapping[LayerName, V]):
    def __init__(self, root: Node[V] | None = None) -> None:
        self.root: Node[V] = root or Node([], is_leaf=True)

    def changed(self, add: Iterable[tuple[LayerName, V]] = (), remove: Iterable[LayerName] = ()) -> "LayerTree[V]":
        """A tree without the removed names, and then with the added ones."""
        changes: dict[str, tuple[LayerName, V] | None] = dict.fromkeys(map(str, remove))
        changes |= {str(item[0]): item for item in add}
        nodes = _changed(self.root, sorted(changes.items()))
        while len(nodes) > 1:
            nodes = _parents(nodes)
        while nodes and len(nodes[0].children) == 1:
            nodes = nodes[0].children
        return LayerTree(*nodes)

    def changes_since(self, old: "LayerTree[V]") -> tuple[list[tuple[LayerName, V]], list[LayerName]]:
        """Return the additions and removals with which ``changed`` would turn the old tree into this one.

        Nodes that both trees share cost nothing.
        """
        before, after = (
            {text: item for leaf in side for text, item in zip(leaf.texts, leaf.items, strict=True)}
            for side in _unshared_leaves(old.root, self.root)
        )
        added = [item for text, item in after.items() if before.get(text) != item]
        return added, [name for text, (name, _) in before.items() if text not in after]

    def __getitem__(self, name: LayerName) -> V:
        node, text = self.root, str(name)
        while node.children:
            node = node.children[max(0, bisect_right(node.texts, text) - 1)]
        if text not in node.texts:
            raise KeyError(name)
        return node.items[node.texts.index(text)][1]

    def __len__(self) -> int:
        return self.root.count

    def __iter__(self) -> Iterator[LayerName]:
        return (name for name, _ in self.items())

    def items(self) -> ItemsView[LayerName, V]:
        return _Items(self)

    def values(self) -> ValuesView[V]:
        return _Values(self)
