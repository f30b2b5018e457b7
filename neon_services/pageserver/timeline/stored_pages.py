"""Where pages are stored, for threads that answer requests without Python (postgres_ext/pageserver/stored_pages.c).

Who reads a table that is not in his cache waits for page after page, and most pages are whole in an image layer. When pages of
a run of neighbours have been asked for twice, the places of all of them are looked up, and from then on a thread finds them.

Invariants: what is known is of one LSN, whose history does not change, so it stays right when layers are replaced. A page that
needs more than its newest image is not known. What is known is forgotten now and then, so that layers that were given up free
their space, and those that are read are seen to be.
"""

import asyncio
import ctypes
import functools
import logging
import socket
import weakref
from typing import Protocol

import numpy as np

from neon_services.ground.errors import Cancelled, NeonError
from neon_services.ground.libraries import load_any_waldec
from neon_services.ground.lsn import Lsn
from neon_services.pageserver import keys
from neon_services.pageserver.keys import PAGE_SIZE, RelTag
from neon_services.pageserver.layers.block_values import PLACE_DTYPE
from neon_services.pageserver.layers.page_copies import whole_images
from neon_services.pageserver.layers.read_path import Readable, search_timeline
from neon_services.pageserver.layers.reader import OpenFile
from neon_services.pageserver.timeline.relations import Relations
from neon_services.pageserver.timeline.retention import Retention

log = logging.getLogger(__name__)

RUN_BLOCKS = 16384
_PART_BLOCKS = 2048  # looked up at a time, which takes some ms: others get their turn in between
_MOST_PAGES = 1 << 21  # 16 GiB; the place of each takes 24 bytes
_LEFT_BYTES = 16 * 1024


@functools.cache
def _library() -> ctypes.CDLL:
    library = load_any_waldec()
    pointer, number = ctypes.c_void_p, ctypes.c_int
    library.stored_pages_new.restype, library.stored_pages_new.argtypes = pointer, [ctypes.c_uint64]
    for function in (library.stored_pages_free, library.stored_pages_forget):
        function.restype, function.argtypes = None, [pointer]
    library.stored_pages_add.argtypes = [pointer, pointer, ctypes.c_uint64, number, pointer, ctypes.c_uint32]
    library.stored_pages_serve.restype = ctypes.c_int64
    library.stored_pages_serve.argtypes = [pointer, number, number, pointer, ctypes.c_size_t, pointer]
    return library


_Run = tuple[RelTag, int]  # RUN_BLOCKS neighbours, from the block RUN_BLOCKS * number on


class Source(Readable, Protocol):
    """What this needs of a timeline."""

    @property
    def relations(self) -> Relations: ...

    def retention_at(self, lsn: Lsn) -> Retention:
        """What says whether an LSN can be read."""


class PagesAtLsn:
    """What is known of one timeline at one LSN that has been ingested."""

    def __init__(self, timeline: Source, lsn: Lsn) -> None:
        self.lsn = lsn
        self._timeline = timeline
        self._open = True
        self._asked: set[_Run] = set()  # for a page of these, once
        self._wanted: set[_Run] = set()  # more than once
        self._known: dict[_Run, bool] = {}  # looked up; whether most pages were found. Another one after ``forget``
        self._places = 0  # in the memory of the threads
        self._looking: asyncio.Task[bool] | None = None
        self._c = _library().stored_pages_new(lsn)
        if not self._c:
            raise MemoryError("no memory for the page location table")
        weakref.finalize(self, _library().stored_pages_free, self._c)

    def forget(self) -> None:
        """Let go of all files."""
        self._asked.clear()
        self._wanted.clear()
        self._known = {}
        self._places = 0
        _library().stored_pages_forget(self._c)

    def close(self) -> None:
        """The same for good: the timeline stops."""
        self._open = False
        self.forget()
        if self._looking is not None:
            self._looking.cancel()

    def asked_for(self, tag: RelTag, block: int) -> bool:
        """Somebody reads this page; whether a thread could go on with its neighbours, perhaps after ``look_up``."""
        run = (tag, block // RUN_BLOCKS)
        known = self._known.get(run)
        if known is not None:
            return known
        (self._wanted if run in self._asked else self._asked).add(run)
        return run in self._wanted and self._open

    def look_up(self) -> asyncio.Task[bool]:
        """Find the pages that were asked for; whether a thread can go on. All clients share it.

        It may wait for remote storage, so nobody who can be answered without it should wait for it.
        """
        if self._looking is None or self._looking.done():
            self._looking = asyncio.get_running_loop().create_task(self._look_up_wanted(), name="look up pages")
        return self._looking

    async def _look_up_wanted(self) -> bool:
        found = not self._wanted
        while self._wanted:
            run, known = self._wanted.pop(), self._known
            known[run] = False  # so that nobody asks for it meanwhile
            if self._places >= _MOST_PAGES:  # until all is forgotten: looking up again and again costs more than it saves
                continue
            try:
                with self._timeline.retention_at(self.lsn).reading(self.lsn):  # what is forgotten there must not look older
                    known[run] = await self._look_up(*run)
            except Cancelled:
                return False
            except (NeonError, OSError) as error:  # who needs one of these pages will be told
                log.warning("pages of %s cannot be looked up: %s", self._timeline, error)
            found = found or known[run]
        return found

    async def _look_up(self, tag: RelTag, run: int) -> bool:
        blocks = await self._timeline.relations.size(tag, self.lsn) or 0
        count = max(0, min(RUN_BLOCKS, blocks - run * RUN_BLOCKS))
        key_hi, first = keys.relation_block(tag, run * RUN_BLOCKS)
        files: dict[int, tuple[OpenFile, np.ndarray]] = {}  # by number, with the places of the run's pages
        for part in range(0, count, _PART_BLOCKS):
            key_lo = np.arange(first + part, first + min(part + _PART_BLOCKS, count), dtype=np.uint64)
            search = await search_timeline(self._timeline, np.full(len(key_lo), key_hi, np.uint64), key_lo, self.lsn)
            for layer, hits in whole_images(search, PAGE_SIZE):
                file = layer.file_now()
                found = None if file is None else file.places_now(hits.position, PAGE_SIZE)
                if file is not None and found is not None:
                    _, places = files.setdefault(file.number, (found[0], np.zeros(count, PLACE_DTYPE)))
                    places[part + hits.owner] = found[1]
            await asyncio.sleep(0)
        key, known = np.array([*tag, run], np.uint32), 0
        for number, (opened, places) in files.items():
            if self._open and not _library().stored_pages_add(
                self._c, key.ctypes.data, number, opened.number, places.ctypes.data, count
            ):
                self._places += count
                known += int(np.count_nonzero(places["stored"]))
        return 2 * known > count

    def serve(self, connection: socket.socket, idle_ms: int, served: ctypes.c_uint64) -> bytes:
        """Answer the requests for known pages that come through a socket; blocking. What came and is not answered.

        Returns when another request has come, none has for a while, or the client ended the connection.
        Raises NeonError when it is broken.
        """
        left = ctypes.create_string_buffer(_LEFT_BYTES)
        size = _library().stored_pages_serve(self._c, connection.fileno(), idle_ms, left, _LEFT_BYTES, ctypes.byref(served))
        if size < 0:
            raise NeonError("the client's connection is broken")
        return left.raw[:size]


class StoredPages:
    """What is known of one timeline, at the LSNs that somebody reads at."""

    def __init__(self, timeline: Source) -> None:
        self._timeline = timeline
        self._open = True
        self._at: weakref.WeakValueDictionary[Lsn, PagesAtLsn] = weakref.WeakValueDictionary()

    def at(self, lsn: Lsn) -> PagesAtLsn:
        """What is known at an LSN that has been ingested."""
        found = self._at.get(lsn)
        if found is None:
            found = self._at[lsn] = PagesAtLsn(self._timeline, lsn)
            if not self._open:
                found.close()
        return found

    def forget(self) -> None:
        """Let go of all files."""
        for pages in list(self._at.values()):
            pages.forget()

    def close(self) -> None:
        """Nothing will be known any more: the timeline stops."""
        self._open = False
        for pages in list(self._at.values()):
            pages.close()
