"""Fetches the query history from the computes of this host, and keeps it within its limits.

Invariants: a compute's records are untrusted, so they can only fill the endpoint's own file. Neither a start nor a stop waits
for the disk, and a failure costs only a gap.
"""

import asyncio
import logging
import math
import sqlite3
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Literal

import msgspec

from neon_services.compute_agent.compute import Compute, ComputeFailed
from neon_services.compute_agent.queries import excerpts, store
from neon_services.compute_agent.wanted import Wanted
from neon_services.ground.http import ApiError
from neon_services.protocols.query_history import Excerpt, Question, Records, Run

log = logging.getLogger(__name__)

ENDPOINT_BYTES, HOST_BYTES = 128 << 20, 2 << 30
_TIDY_S = 3600.0
#: Every ten seconds, for a reader, or before a stop.
Occasion = Literal["periodic", "read", "last"]
_TIMEOUTS_S: dict[Occasion, float] = {"periodic": 9.0, "read": 9.0, "last": 2.0}
_NOTHING = msgspec.json.encode(Records())


class QueryHistory:
    """The files of one host, of which one thread makes all changes."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._writer = ThreadPoolExecutor(1, "query history")
        self._runs: dict[str, Run] = {}  # as they are stored
        self._unsaved: dict[str, dict[int, Run]] = {}  # or a run on a full disk would later pass for a suspension
        self._marker = directory.with_suffix(".since")
        self._change("", lambda _: None if self._marker.exists() else self._marker.touch())
        self._tidied_at = time.monotonic() - _TIDY_S

    async def collect(self, endpoint_id: str, compute: Compute, wanted: Wanted, occasion: Occasion) -> None:
        """Fetch what a compute has recorded, and have it stored."""
        if wanted.is_transient or wanted.is_standby or not compute.has_served:
            return
        run, content = Run(math.ceil(compute.started_at), None, wanted.moves), _NOTHING
        asked_at = int(time.time())
        try:
            if compute.serves:
                content = await compute.records(_TIMEOUTS_S[occasion], up_to_now=occasion != "periodic")
        except ComputeFailed as error:
            level = logging.DEBUG if occasion == "periodic" else logging.INFO  # a compute of an older release has no records
            log.log(level, "%s: its query history may get a gap: %s", endpoint_id, error)
        if occasion == "last" or not compute.serves:
            run.end = max(run.start, asked_at)
        if content != _NOTHING or run != self._runs.get(endpoint_id):
            self._runs[endpoint_id] = run
            self._change(endpoint_id, lambda path: self._add(path, run, content))

    def _add(self, path: Path, run: Run, content: bytes) -> None:
        try:
            records = msgspec.json.decode(content, type=Records)
        except (msgspec.DecodeError, UnicodeError) as error:
            log.warning("%s: its query history gets a gap, because its records are invalid: %s", path.name, error)
            records = Records()
        (runs := self._unsaved.setdefault(path.name, {}))[run.start] = run
        self._directory.mkdir(mode=0o700, exist_ok=True)
        with store.opened(path) as opened:
            store.add(opened, runs.values(), records, int(time.time()))
            store.shrink(opened, ENDPOINT_BYTES, int(time.time()))
        del self._unsaved[path.name]

    def end_run(self, endpoint_id: str) -> None:
        """Note that the endpoint does not run. After a crash of the host, the time until now becomes a gap."""

        def end(path: Path) -> None:
            if path.exists():
                with store.opened(path) as opened:
                    store.end_runs(opened, now)

        now = int(time.time())
        self._runs.pop(endpoint_id, None)
        self._change(endpoint_id, end)

    def _change(self, name: str, change: Callable[[Path], object]) -> None:
        self._writer.submit(self._try, self._directory / name, change)

    def _try(self, path: Path, change: Callable[[Path], object]) -> None:
        try:
            change(path)
        except Exception as error:  # nobody awaits this thread
            log.warning("%s: its query history gets a gap: %r", path.name, error)
            self._runs.pop(path.name, None)
            if getattr(error, "sqlite_errorcode", None) in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
                self._try(path, self._begin_again)

    def _begin_again(self, path: Path) -> None:
        self._marker.touch()  # so that the runs which are lost leave a gap
        _remove(path)

    async def settle(self) -> None:
        """Wait for the changes that were asked for."""
        await asyncio.wrap_future(self._writer.submit(int))

    async def delete(self, endpoint_id: str) -> None:
        self._change(endpoint_id, lambda _: self._unsaved.pop(endpoint_id, None))
        self._change(endpoint_id, _remove)
        await self.settle()

    async def excerpt(self, endpoint_id: str, question: Question) -> bytes:
        """Return an ``Excerpt`` as JSON. Raises ApiError."""

        def read(path: Path) -> bytes:
            found = Excerpt()
            if path.exists():
                with store.opened(path) as opened:
                    found = excerpts.answer(opened, question)
            found.runs += list(self._unsaved.get(endpoint_id, {}).values())
            found.recording_since = int(self._marker.stat().st_mtime if self._marker.exists() else time.time())
            return msgspec.json.encode(found)

        await self.settle()
        try:
            return await asyncio.to_thread(read, self._directory / endpoint_id)
        except (sqlite3.Error, msgspec.DecodeError) as error:
            raise ApiError(500, f"cannot read the query history of {endpoint_id}: {error}") from error

    async def tidy(self) -> None:
        """Wait for the writer, so that a slow disk slows the collection, and delete the old history once an hour."""
        await self.settle()
        if time.monotonic() > self._tidied_at + _TIDY_S:
            self._tidied_at = time.monotonic()
            sizes = await asyncio.to_thread(self._sizes)
            limit = fair_share(list(sizes.values()), HOST_BYTES)
            for name in sizes:
                self._change(name, lambda path: _expire(path, limit))

    def _sizes(self) -> dict[str, int]:
        return {path.name: path.stat().st_size for path in self._directory.glob("*") if not path.name.endswith("-journal")}


def fair_share(sizes: list[int], total: int) -> int:
    """Return the size to which the largest files have to shrink for all to fit the total."""
    for place, size in enumerate(sorted(sizes)):
        if size > (share := total // (len(sizes) - place)):
            return min(share, ENDPOINT_BYTES)
        total -= size
    return ENDPOINT_BYTES


def _expire(path: Path, size_bytes: int) -> None:
    with store.opened(path) as opened:
        is_used = store.expire(opened, int(time.time()))
        store.shrink(opened, size_bytes, int(time.time()))
    if not is_used:
        _remove(path)


def _remove(path: Path) -> None:
    path.unlink(missing_ok=True)
    path.with_name(f"{path.name}-journal").unlink(missing_ok=True)
