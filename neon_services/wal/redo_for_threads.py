"""Redo helpers that threads in C talk to (neon_native/pageserver/redo_pool.h). This module starts and ends the processes.

Invariant: a helper sees the bytes of one tenant only, as in redo.py. A thread does not retry: when its helper fails, the pages
go to ``RedoPool``, which finds the one to blame. A tenant gets up to one helper per core here and two there;
they end after an idle minute.
"""

import asyncio
import ctypes
import logging
import os
import time
import weakref
from collections.abc import Awaitable, Callable
from ctypes import c_int, c_void_p

from neon_services.ground.cores import usable_cores
from neon_services.ground.errors import Cancelled, ConfigError
from neon_services.ground.ids import TenantId
from neon_services.ground.libraries import bind_native, load_waldec
from neon_services.wal.redo_helper import RedoHelper

log = logging.getLogger(__name__)

_HELPERS_MAX = 64


class _Statistics(ctypes.Structure):
    _fields_ = [(name, ctypes.c_uint64) for name in ("helpers", "frames", "waits")]


_library = bind_native(
    redo_pool_new=(c_void_p, c_int),
    redo_pool_set_inline=(None, c_void_p, c_void_p),
    redo_pool_free=(None, c_void_p),
    redo_pool_remove_all=(None, c_void_p),
    redo_pool_add=(c_int, c_void_p, c_int, c_int, c_int),
    redo_pool_statistics=(None, c_void_p, c_void_p),
)


class ThreadRedo:
    """The helpers of one tenant: none until a read needs one, and more while threads have to wait for one."""

    def __init__(self, pools: "ThreadRedoPools", pg_major: int) -> None:
        self.address: int = _library().redo_pool_new(int(pools.timeout_s * 1000))
        if not self.address:
            raise MemoryError("no memory for a pool of redo helpers")
        weakref.finalize(self, _library().redo_pool_free, self.address).atexit = False
        if pools.inline:
            try:
                _library().redo_pool_set_inline(self.address, load_waldec(pg_major).inline_redo)
            except ConfigError as error:  # the timeline still loads, and reads that need redo report the same
                log.warning("no inline WAL redo for Postgres %d: %s", pg_major, error)
        self.used_at = 0.0  #: monotonic time
        self._pools = pools
        self._pg_major = pg_major
        self._helpers: dict[int, RedoHelper] = {}  # by their number in C
        self._next_number = 0
        self._seen = _Statistics()
        self._changing = asyncio.Lock()

    async def ensure_helper(self) -> None:
        """Start a helper unless one works. Raises ConfigError, OSError, or Cancelled after the pools were closed."""
        async with self._changing:
            await self._reap()
            if not self._helpers:
                await self._add()

    async def tend(self) -> bool:
        """End the helpers that failed, and add one if threads waited. Whether threads used the pool since the last call."""
        async with self._changing:
            before, self._seen = self._seen, await self._reap()
            if self._seen.waits > before.waits and len(self._helpers) < self._pools.most_helpers:
                await self._add()
            if self._seen.frames > before.frames:
                self.used_at = time.monotonic()
            return self._seen.frames > before.frames

    async def end_helpers(self) -> None:
        """End all helpers of this pool. Reads in progress fall back to ``RedoPool``."""
        async with self._changing:
            _library().redo_pool_remove_all(self.address)
            while self._helpers:
                await self._helpers.popitem()[1].kill()
            self._pools.running.discard(self)

    async def _reap(self) -> _Statistics:
        statistics = _Statistics()
        _library().redo_pool_statistics(self.address, ctypes.byref(statistics))
        for number in [number for number in self._helpers if not statistics.helpers >> number & 1]:
            complaint = await self._helpers.pop(number).kill()
            log.warning("a WAL redo helper ended, hung or gave an invalid answer%s", complaint and f": {complaint}")
        return statistics

    async def _add(self) -> None:
        if self._pools.closed:
            raise Cancelled("the redo pools are closed")
        self._pools.running.add(self)
        self.used_at = time.monotonic()
        helper = await self._pools.start_helper(self._pg_major)
        while (number := self._next_number) in self._helpers:
            self._next_number = (number + 1) % _HELPERS_MAX
        self._next_number = (number + 1) % _HELPERS_MAX  # a thread may still hold the number of a helper that was just ended
        error = _library().redo_pool_add(self.address, number, *helper.hand_over())
        if error:
            await helper.kill()
            raise OSError(error, f"cannot hand a WAL redo helper over to threads: {os.strerror(error)}")
        self._helpers[number] = helper


class ThreadRedoPools:
    """A pool for each tenant and Postgres major."""

    def __init__(
        self,
        start_helper: Callable[[int], Awaitable[RedoHelper]],
        timeout_s: float,
        *,
        idle_s: float = 60.0,
        most_idle: int = 32,
        inline: bool = False,
    ) -> None:
        """Start helpers lazily with ``start_helper``, which gets a Postgres major.

        Idle helpers end after ``idle_s``, or beyond ``most_idle`` pools.

        With ``inline``, threads apply the most frequent records themselves (postgres_ext/inline_redo/inline_redo.h).
        """
        self.inline = inline
        self.start_helper = start_helper
        self.timeout_s = timeout_s
        self.most_helpers = min(usable_cores(), _HELPERS_MAX // 2)  #: the limit for one pool
        self.running: set[ThreadRedo] = set()  #: pools that may have processes
        self.closed = False
        self._idle_s = idle_s
        self._most_idle = most_idle
        self._pools: weakref.WeakValueDictionary[tuple[TenantId, int], ThreadRedo] = weakref.WeakValueDictionary()

    def of(self, tenant: TenantId, pg_major: int) -> ThreadRedo:
        """Return the redo pool for a tenant's timelines, creating it on first use."""
        pool = self._pools.get((tenant, pg_major))
        if pool is None:
            pool = self._pools[tenant, pg_major] = ThreadRedo(self, pg_major)
        return pool

    async def tend(self) -> None:
        """Maintain the running pools, and end the helpers of idle ones.

        Call this about once a second. Raises the errors of ``ThreadRedo.ensure_helper``.
        """
        idle = [pool for pool in list(self.running) if not await pool.tend()]
        for place, pool in enumerate(sorted(idle, key=lambda pool: -pool.used_at)):
            if place >= self._most_idle or pool.used_at < time.monotonic() - self._idle_s:
                await pool.end_helpers()

    async def close(self) -> None:
        """End all helpers."""
        self.closed = True
        for pool in list(self.running):
            await pool.end_helpers()
