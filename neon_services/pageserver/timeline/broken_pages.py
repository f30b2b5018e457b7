"""Pages of a timeline that WAL redo has failed to build, for the pageserver's status.

Invariant: a page stays listed until it can be built at the newest LSN, or its relation no longer has it.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from neon_services.ground.lsn import Lsn
from neon_services.pageserver import keys
from neon_services.pageserver.keys import RelTag
from neon_services.pageserver.read.reconstruct import RedoFailed

_RELATIONS_MAX = 16


class BrokenPages:
    """Remembers one broken page of each relation. A compute can do without a broken page of a visibility or free space map."""

    def __init__(self) -> None:
        self._found: dict[RelTag, tuple[int, int, str]] = {}

    def __bool__(self) -> bool:
        return bool(self._found)

    def __str__(self) -> str:
        tag, (_, key_lo, reason) = next(iter(self._found.items()))
        return f"block {_block(key_lo)} of relation {tag.spc}/{tag.db}/{tag.rel}: {reason}"

    def note(self, key_hi: Sequence[int], key_lo: Sequence[int], values: Sequence[Any]) -> None:
        if RedoFailed not in map(type, values):  # without a loop in Python, because every read comes here
            return
        for hi, lo, value in zip(key_hi, key_lo, values, strict=True):
            if isinstance(value, RedoFailed) and hi >> 56 == 0 and len(self._found) < _RELATIONS_MAX:
                tag = keys.relation_of(hi, lo)
                if tag.rel and tag.fork not in (keys.FSM_FORK, keys.VM_FORK):
                    self._found.setdefault(tag, (hi, lo, str(value)))

    async def check_again(
        self,
        size: Callable[[RelTag, Lsn], Awaitable[int | None]],
        read: Callable[[list[int], list[int], Lsn], Awaitable[list[Any]]],
        lsn: Lsn,
    ) -> None:
        for tag, (hi, lo, _) in list(self._found.items()):
            if _block(lo) >= (await size(tag, lsn) or 0) or isinstance((await read([hi], [lo], lsn))[0], bytes):
                del self._found[tag]


def _block(key_lo: int) -> int:
    return key_lo & 0xFFFF_FFFF
