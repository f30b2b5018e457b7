"""Checks the WAL that safekeepers have put into the bucket: page headers and the checksum of every record, across segments."""

import asyncio

from neon_services.ground.errors import CorruptionError
from neon_services.ground.ids import TenantTimelineId
from neon_services.ground.lsn import LONG_PAGE_HEADER, Lsn, format_lsn, segment_file_name
from neon_services.ground.remote_storage import ObjectNotFound, RemoteStorage
from neon_services.safekeeper.copies.restore import first_wal
from neon_services.safekeeper.log.remote_wal import Offloaded, PartialObject, RemoteWal, piece_start, skipped_bytes
from neon_services.storage_scrubber.findings import Damage, Findings
from neon_services.wal import framing
from neon_services.wal.records import WalDecodeError, check_segment_size
from neon_services.wal.scanner import WalScanner


async def check_wal(remote: RemoteStorage, ttid: TenantTimelineId, pages_lsn: Lsn | None) -> Findings:
    """Check all WAL of a timeline; ``pages_lsn`` says up to where layers have what it did. Raises RemoteStorageError."""
    wal, findings = RemoteWal(remote, ttid), Findings()
    names = await wal.names()
    header = await _first_header(wal, names)
    if header is None:
        findings.damage += [Damage(wal.key(name), "it does not begin like WAL", "this WAL") for name in names]
        return findings
    offloaded = Offloaded.of(names, header.segment_size)
    check = _Check(wal, header, pages_lsn, findings)
    for segment in sorted(offloaded.segments):
        await check.segment(segment)
    continued = {part.before for part in offloaded.partials}  # checked with the piece that continues them
    for part in offloaded.partials:
        if part.flush_lsn > offloaded.full_end and part not in continued:
            await check.partial(part)
    for part in offloaded.loose:
        if part.flush_lsn > offloaded.end_lsn:  # else it is garbage, or another safekeeper has sent the same WAL
            check.loose(part, offloaded.end_lsn)
    return findings


async def _first_header(wal: RemoteWal, names: list[str]) -> framing.PageHeader | None:
    """Return the header of the first readable segment, which has the segment size and the system's id, or None."""
    for name in names:
        if piece_start(name) is not None:
            continue
        try:
            header = framing.parse_page_header(await wal.read(wal.key(name), 0, LONG_PAGE_HEADER))
            check_segment_size(header.segment_size)
            return header
        except (CorruptionError, ObjectNotFound, ValueError):
            continue
    return None


class _Check:
    """Follows the WAL from segment to segment."""

    def __init__(self, wal: RemoteWal, header: framing.PageHeader, pages_lsn: Lsn | None, findings: Findings) -> None:
        self._wal = wal
        self._system = header.system_identifier
        self._size = header.segment_size
        self._pages_lsn = pages_lsn
        self._findings = findings
        self._scanner: WalScanner | None = None  # at the end of the segment before, if that is there and whole
        self._before = b""  # its content
        self._next: int | None = None

    async def segment(self, segment: int) -> None:
        """Check the next full segment that exists, and report any missing segments before it."""
        begin, end = Lsn(segment * self._size), Lsn((segment + 1) * self._size)
        if self._next is not None and segment != self._next:
            what = f"missing, as are all up to {segment_file_name(segment, self._size)}"
            self._damaged(segment_file_name(self._next, self._size), what, Lsn(self._next * self._size), begin)
            self._scanner = None
        self._next = segment + 1
        self._scanner, self._before = await self._follow([(segment_file_name(segment, self._size), begin, end)], self._scanner)

    async def partial(self, part: PartialObject) -> None:
        """Check a partial segment after the last full one.

        Only WAL that was committed there is sure to continue the full segment.
        """
        begin, scanner = Lsn(part.flush_lsn - 1 - (part.flush_lsn - 1) % self._size), None
        if self._scanner is not None and self._scanner.position >= begin and part.commit_lsn >= begin:
            start = first_wal(self._before, begin - self._size)
            scanner = WalScanner(start, segment_size=self._size)
            await _feed(scanner, self._before[start - begin :])
        await self._follow(part.pieces(self._size), scanner)

    def loose(self, part: PartialObject, usable_end: Lsn) -> None:
        """Report a piece whose WAL is in no usable object."""
        self._damaged(part.name, "the object that it continues is missing", usable_end, part.flush_lsn)

    async def _follow(self, pieces: list[tuple[str, Lsn, Lsn]], before: WalScanner | None) -> tuple[WalScanner | None, bytes]:
        """Check a segment's objects; the scanner that has come to their end, and the content. None when one is damaged."""
        (name, begin, _), end, content = pieces[0], pieces[-1][2], b""
        try:
            for name, first, last in pieces:
                content += await self._wal.read_wal(name, last - first)
            name = pieces[0][0]
            start = first_wal(content, begin)
        except ObjectNotFound:
            return None, b""  # safekeepers have replaced it, or deleted the timeline
        except CorruptionError as error:
            self._damaged(name, str(error), begin, end)
            return None, b""
        self._findings.objects += len(pieces)
        self._findings.bytes += len(content) - skipped_bytes(name)
        system = framing.parse_page_header(content).system_identifier
        self._system = self._system or system
        if system not in (0, self._system):  # safekeepers begin a timeline before they know it
            self._damaged(name, "its header has the id of another Postgres system", begin, end)
            return None, b""
        scanner = WalScanner(start, segment_size=self._size)
        if before is not None and start == begin:  # else the timeline begins here, or was restored from here on
            wrong = await _feed(before, content)
            if wrong is None:
                return before, content
            if before.record_end_lsn < begin and await _feed(scanner, content) is None:
                what = f"{wrong}; the record begins in the segment before, and one of the two is corrupt"
                self._damaged(name, what, before.record_end_lsn, end)
                return scanner, content
            scanner = before
        else:
            wrong = await _feed(scanner, content[start - begin :])
        if wrong is not None:
            name = next((piece for piece, _, last in pieces if scanner.record_end_lsn < last), name)
            self._damaged(name, wrong, scanner.record_end_lsn, end)
            return None, b""
        return scanner, content

    def _damaged(self, name: str, what: str, start: Lsn, end: Lsn) -> None:
        lost = f"WAL from {format_lsn(start)} to {format_lsn(end)}; "
        if self._pages_lsn is None:
            lost += "it is not known here whether layers contain its changes"
        elif end <= self._pages_lsn:
            lost += "no page is lost, because layers contain its changes: only a reader that is this far behind needs it"
        else:
            lost += f"layers have everything up to {format_lsn(self._pages_lsn)}, what follows is on safekeepers' disks only"
        self._findings.damage.append(Damage(self._wal.key(name), what, lost))


async def _feed(scanner: WalScanner, content: bytes) -> str | None:
    """Feed the next WAL to the scanner, and return its error message, or None if the WAL is valid."""
    try:
        await asyncio.to_thread(scanner.feed, content)
        return None
    except WalDecodeError as error:
        return str(error)
