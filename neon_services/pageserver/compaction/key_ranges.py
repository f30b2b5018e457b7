"""Lists of values by key range, and the ranges that have a key, without a look at the others.

It is an interval tree in a dictionary: a range is filed under the bits that all its keys begin with.
"""

from collections.abc import Iterator, Sequence
from typing import Generic, TypeVar

V = TypeVar("V")

#: The first key, and the one after the last.
KeyRange = tuple[int, int]


class KeyRanges(Generic[V]):
    def __init__(self) -> None:
        self._values: dict[KeyRange, list[V]] = {}
        self._by_prefix: dict[int, dict[int, list[KeyRange]]] = {}  # by the number of bits after the prefix

    def __iter__(self) -> Iterator[KeyRange]:
        return iter(self._values)

    def get(self, keys: KeyRange) -> Sequence[V]:
        return self._values.get(keys, ())

    def over(self, key: int) -> list[KeyRange]:
        """Return the ranges that contain the key."""
        return [x for bits, filed in self._by_prefix.items() for x in filed.get(key >> bits, ()) if x[0] <= key < x[1]]

    def setdefault(self, keys: KeyRange) -> list[V]:
        """Return a range's list of values, creating it if necessary. The caller must add a value to it."""
        if keys not in self._values:
            bits = _differing_bits(keys)
            self._by_prefix.setdefault(bits, {}).setdefault(keys[0] >> bits, []).append(keys)
        return self._values.setdefault(keys, [])

    def remove(self, keys: KeyRange, value: V) -> None:
        """Remove a value from a range, and remove the range if that was its last value."""
        self._values[keys].remove(value)
        if not self._values[keys]:
            del self._values[keys]
            bits = _differing_bits(keys)
            filed = self._by_prefix[bits]
            filed[keys[0] >> bits].remove(keys)
            if not filed[keys[0] >> bits]:
                del filed[keys[0] >> bits]


def _differing_bits(keys: KeyRange) -> int:
    return (keys[0] ^ (keys[1] - 1)).bit_length()
