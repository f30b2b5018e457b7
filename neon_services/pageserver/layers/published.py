"""Pointers that threads in C follow while the event loop replaces them (neon_native/pageserver/epochs.h).

Python owns the memory behind them. Invariant: what a pointer led to stays alive until every thread that was reading when the
pointer changed has finished that read.
"""

import asyncio
import ctypes
from ctypes import c_uint64, c_void_p

from neon_services.ground.libraries import bind_native

_SWEEP_S = 0.01

_retired: list[tuple[int, object]] = []  # each with the epoch from which no thread can reach it


_library = bind_native(
    epoch_publish=(c_uint64, c_void_p, c_uint64),
    epoch_oldest=(c_uint64,),
)


def _sweep() -> None:
    oldest = _library().epoch_oldest()
    _retired[:] = [item for item in _retired if item[0] > oldest]
    if _retired:
        asyncio.get_running_loop().call_later(_SWEEP_S, _sweep)


class Published:
    """A 64-bit field of a structure that threads read. Use it only on the event loop."""

    def __init__(self, structure: ctypes.Structure, field: str) -> None:
        self._structure = structure
        self._address = ctypes.addressof(structure) + getattr(type(structure), field).offset
        self.owner: object = None  #: the object that keeps the memory alive to which the field points

    def set(self, value: int, owner: object = None) -> None:
        """Store a number, or an address together with an object that keeps all memory behind it alive."""
        epoch = _library().epoch_publish(self._address, value)
        if self.owner is not None:
            _retired.append((epoch, self.owner))
        self.owner = owner
        if _retired and _retired[-1][0] == epoch:
            _sweep()


def fields(names: str) -> list[tuple[str, type[ctypes.c_uint64]]]:
    """The ``_fields_`` of a structure that has only addresses and 64-bit numbers."""
    return [(name, ctypes.c_uint64) for name in names.split()]
