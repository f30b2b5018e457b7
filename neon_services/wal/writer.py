"""WAL that no server has written: records laid end to end behind the end of a log, as a server would have laid them."""

from neon_services.ground.lsn import Lsn
from neon_services.protocols.aux_files import encode_message
from neon_services.protocols.page_keys import RelTag
from neon_services.wal.block_images import image_body
from neon_services.wal.control_data import ControlFile
from neon_services.wal.framing import (
    build_record,
    build_shutdown_checkpoint_record,
    place_record,
    record_end,
    record_start,
    seal_record,
)
from neon_services.wal.record_kinds import FPI, LOGICAL_MESSAGE, XLOG


class WalWriter:
    """WAL that grows from where the log ends now, and is taken away in pieces."""

    def __init__(self, control: ControlFile, pg_major: int) -> None:
        """Begin behind the shutdown checkpoint that pg_control names."""
        self._control = control
        self._pg_major = pg_major
        self._previous_lsn = control.checkpoint_lsn
        checkpoint = build_shutdown_checkpoint_record(control.checkpoint.to_bytes(), prev_lsn=0)
        self.end_lsn = record_end(control.checkpoint_lsn, len(checkpoint), control.xlog_seg_size)
        self._taken_lsn = self.end_lsn
        self._parts: list[bytes] = []

    @property
    def size(self) -> int:
        """Bytes that have not been taken yet."""
        return self.end_lsn - self._taken_lsn

    def put_page(self, tag: RelTag, block: int, page: bytes) -> None:
        """Write a full-page image (XLOG_FPI)."""
        self._put(seal_record(XLOG, FPI, image_body(tag, block, page), prev_lsn=self._previous_lsn))

    def put_unlogged_page(self, tag: RelTag, block: int, page: bytes) -> None:
        """Write a page image that only pageservers apply.

        A server that replays WAL empties unlogged relations, and fails when it finds their pages in the WAL.
        """
        body = image_body(tag, block, page, encode_message("", b""))
        self._put(seal_record(LOGICAL_MESSAGE, 0, body, prev_lsn=self._previous_lsn))

    def put_file(self, path: str, content: bytes) -> None:
        """Write a record that sets an aux file's content. Empty content deletes the file."""
        self._put(self._message(path, content))

    def end_after_file(self, path: str, size: int) -> Lsn:
        """Return where the WAL would end after ``put_file`` with a file of this size."""
        length = len(self._message(path, bytes(size)))
        return record_end(record_start(self.end_lsn, self._control.xlog_seg_size), length, self._control.xlog_seg_size)

    def take(self) -> tuple[Lsn, bytes]:
        """Return the start LSN and the bytes of the WAL written since the last call."""
        taken = self._taken_lsn, b"".join(self._parts)
        self._taken_lsn = self.end_lsn
        self._parts.clear()
        return taken

    def _message(self, path: str, content: bytes) -> bytes:
        return build_record(LOGICAL_MESSAGE, 0, encode_message(path, content), prev_lsn=self._previous_lsn)

    def _put(self, record: bytes) -> None:
        segment_size = self._control.xlog_seg_size
        start = record_start(self.end_lsn, segment_size)
        writes = place_record(
            start,
            record,
            pg_major=self._pg_major,
            system_identifier=self._control.system_identifier,
            segment_size=segment_size,
        )
        self._parts += [content for _, content in writes]
        self._previous_lsn = start
        self.end_lsn = record_end(start, len(record), segment_size)
