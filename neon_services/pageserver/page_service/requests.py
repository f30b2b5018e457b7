"""Answers to pagestream requests: which LSN is meant, and what is there.

Invariant: a page served at LSN L has exactly the effects of all records that end at or before L; a block at or beyond the
relation's size at L is a page of zeros. Consecutive GetPage requests are answered by one vectored read per effective LSN.
"""

import logging
import struct
from collections.abc import Sequence

import numpy as np

from neon_services.ground.errors import Cancelled, NeonError
from neon_services.ground.lsn import Lsn, format_lsn
from neon_services.pageserver import keys
from neon_services.pageserver.keys import PAGE_SIZE, RelTag
from neon_services.pageserver.layers.values import U8Array
from neon_services.pageserver.read.reconstruct import RedoFailed
from neon_services.pageserver.timeline import slru
from neon_services.pageserver.timeline.relations import UNKNOWN
from neon_services.pageserver.timeline.retention import GarbageCollected
from neon_services.pageserver.timeline.timeline import LsnTimeout, MissingKey, Timeline
from neon_services.protocols import pagestream
from neon_services.protocols.page_keys import TABLESPACE_MAX
from neon_services.protocols.pagestream import Request
from neon_services.protocols.pgwire import copy_data

log = logging.getLogger(__name__)

_ALIKE = struct.Struct("!QQIIIB")  # of a GetPage request: all but its identity and the block


class BadRequest(NeonError):
    """The client's request is invalid."""


class NotFound(NeonError):
    """The requested item does not exist at the requested LSN."""


class PageRequests:
    """Answers the requests of one connection about one timeline."""

    def __init__(self, timeline: Timeline, version: int, wait_lsn_timeout_s: float) -> None:
        self._timeline = timeline
        self._relations = timeline.relations
        self._version = version
        self._wait_lsn_timeout_s = wait_lsn_timeout_s

    # -- LSNs

    async def _effective_lsn(self, wanted: Lsn, since: Lsn) -> Lsn:
        """The LSN to read at: not before ``not_modified_since``, not after the tip."""
        timeline = self._timeline
        if wanted < since:
            raise BadRequest(f"request LSN {format_lsn(wanted)} is below not_modified_since {format_lsn(since)}")
        if wanted == 0:
            raise BadRequest("invalid LSN(0) in request")
        if not (retention := timeline.retention_at(wanted)).keeps(wanted):
            raise BadRequest(str(GarbageCollected(wanted, retention.cutoff_lsn)))
        if since > timeline.last_record_lsn:
            await timeline.wait_lsn(since, self._wait_lsn_timeout_s)
            return since
        return min(timeline.last_record_lsn, wanted)

    def _error(self, request: Request, error: NeonError) -> bytes:
        prefix = "Read error: "
        if isinstance(error, BadRequest):
            prefix = "Bad request: "
        elif isinstance(error, NotFound):
            prefix = "Not found: "
        elif isinstance(error, LsnTimeout):
            prefix = "LSN timeout: "
        elif isinstance(error, MissingKey | RedoFailed):
            prefix += "broken history: "  # NEON_UNREADABLE_PAGE of the compute's library
        return pagestream.error_response(request, f"{prefix}{error}", self._version)

    # -- pages

    async def get_pages(self, requests: Sequence[bytes]) -> bytes | memoryview:
        """The answers to encoded GetPage requests, as CopyData messages one after another; some may be error responses.

        Raises Cancelled when the timeline shuts down: the connection must end, the client reconnects.
        """
        columns = np.frombuffer(b"".join(requests), pagestream.GET_PAGE_DTYPES[self._version])
        messages, pages = pagestream.page_responses(columns, self._version)
        errors: dict[int, NeonError] = {}
        alike: dict[bytes, list[int]] = {}  # numbers of the requests with equal LSNs and relation
        for number, request in enumerate(requests):
            alike.setdefault(request[-_ALIKE.size - 4 : -4], []).append(number)
        by_lsn: dict[Lsn, list[int]] = {}
        for key, numbers in alike.items():
            wanted, since, *relation = _ALIKE.unpack(key)
            try:
                lsn = await self._effective_lsn(Lsn(wanted), Lsn(since))
                size = await self._size(RelTag(*relation), lsn)
            except Cancelled:
                raise
            except NeonError as error:
                errors |= dict.fromkeys(numbers, error)
                continue
            exists = columns["block"][numbers] < size
            if not exists.all():
                absent = np.array(numbers)[~exists]
                pages[absent] = 0
                numbers = np.array(numbers)[exists].tolist()
            by_lsn.setdefault(lsn, []).extend(numbers)
        for lsn, numbers in by_lsn.items():
            if numbers:
                errors |= await self._read_pages(columns, sorted(numbers), lsn, pages)
        if not errors:
            return messages.reshape(-1).data
        answers: list[bytes | memoryview] = [message.data for message in messages]
        for number, why in errors.items():
            answers[number] = copy_data(self._error(pagestream.parse_request(requests[number], self._version), why))
        return b"".join(answers)

    async def _size(self, tag: RelTag, lsn: Lsn) -> int:
        """The blocks of a fork, 0 when it does not exist. Raises BadRequest."""
        if tag.rel == 0 or tag.fork > keys.INIT_FORK:
            raise BadRequest(f"invalid relation {tag}")
        size = self._relations.cached_size(tag, lsn)
        blocks = (await self._relations.size(tag, lsn) if size == UNKNOWN else size) or 0
        if tag.spc <= TABLESPACE_MAX:
            self._timeline.thread_reads.remember_size(tag, lsn, blocks)
        return blocks

    async def _read_pages(self, columns: np.ndarray, numbers: list[int], lsn: Lsn, pages: U8Array) -> dict[int, NeonError]:
        """Fill these rows of ``pages`` (the numbers ascend); the errors of those that cannot be had."""
        everything = len(numbers) == len(columns)
        some = columns if everything else columns[numbers]
        room = pages if everything else np.empty((len(numbers), PAGE_SIZE), np.uint8)
        key_hi, key_lo = keys.block_keys(some["spc"], some["db"], some["rel"], some["fork"], some["block"])
        try:
            errors = await self._timeline.read_pages(key_hi, key_lo, lsn, room)
        except Cancelled:
            raise
        except NeonError as error:
            log.error("pagestream of %s: %s", self._timeline, error)
            errors = dict.fromkeys(range(len(numbers)), error)
        if not everything:
            pages[numbers] = room
        return {numbers[number]: error for number, error in errors.items()}

    # -- everything else

    async def answer(self, request: Request) -> bytes:
        """The CopyData payload for any other request; it may be an error response. Raises Cancelled as ``get_pages``."""
        try:
            lsn = await self._effective_lsn(Lsn(request.request_lsn), Lsn(request.not_modified_since))
            payload = await self._payload(request, lsn)
        except Cancelled:
            raise
        except NeonError as error:
            if not isinstance(error, (BadRequest, NotFound, LsnTimeout, MissingKey)):
                log.error("pagestream of %s: %s", self._timeline, error)
            return self._error(request, error)
        return pagestream.response_prefix(request, self._version) + payload

    async def _payload(self, request: Request, lsn: Lsn) -> bytes:
        if request.tag in (pagestream.EXISTS, pagestream.NBLOCKS):
            tag = RelTag(*request.body)
            if tag.rel == 0:
                raise BadRequest("invalid relation node 0")
            size = await self._relations.size(tag, lsn)
            if request.tag == pagestream.EXISTS:
                return pagestream.encode_exists(size is not None)
            if size is None and tag.fork not in (keys.FSM_FORK, keys.VM_FORK):
                raise NotFound(f"relation {tag} does not exist at {format_lsn(lsn)}")
            return pagestream.encode_nblocks(size or 0)
        if request.tag == pagestream.DB_SIZE:
            size_bytes = await self._relations.database_size_bytes(keys.DEFAULT_TABLESPACE, request.body[0], lsn)
            return pagestream.encode_db_size(size_bytes)
        kind, segment = request.body
        if kind >= len(keys.SLRU_DIRECTORIES):
            raise BadRequest(f"unknown SLRU kind {kind}")
        try:
            count = await self._timeline.get(*keys.slru_segment_size(kind, segment), lsn)
        except MissingKey:
            name = f"segment {segment:04X} of {keys.SLRU_DIRECTORIES[kind]}"
            raise NotFound(f"{name} does not exist at {format_lsn(lsn)}") from None
        pages = await slru.read_segment(self._timeline, kind, segment, int.from_bytes(count, "little"), lsn)
        return pagestream.encode_slru_segment(pages)
