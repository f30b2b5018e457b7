"""A redo helper that needs no Postgres: a page depends on every byte of its request, in order.

A request with one of the marked records makes it fail in that way.
"""

import hashlib
import signal
import struct
import sys

REFUSE, DIE, HANG, LIE = b"refuse!!", b"die!!!!!", b"hang!!!!", b"lie!!!!!"
_FRAME, _REQUEST = struct.Struct("<4I"), struct.Struct("<4I2BH3I")


def redo(place: tuple[int, ...], base: bytes | None, entries: bytes, records: int, major: int = 15) -> bytes | None:
    """Applying records in one request or in several gives the same page. Each record begins with its length in words."""
    page, count = base or b"", 0
    while entries:
        record, entries, count = entries[: 8 * entries[0]], entries[8 * entries[0] :], count + 1
        if REFUSE in record:
            return None
        page = hashlib.sha256(repr((place, major)).encode() + page + record).digest() * 256
    assert count == records
    return page


def main() -> None:
    read, output = sys.stdin.buffer.read, sys.stdout.buffer
    while header := read(_FRAME.size):
        magic, operation, count, _ = _FRAME.unpack(header)
        answers = b""
        for _ in range(count):
            spc, db, rel, block, fork, has_base, _, records, length, _ = _REQUEST.unpack(read(_REQUEST.size))
            base, entries = read(8192) if has_base else None, read(length)
            if DIE in entries:
                return
            if HANG in entries:
                signal.pause()
            magic += LIE in entries
            page = redo((spc, db, rel, fork, block), base, entries, records, int(sys.argv[1]))
            answers += struct.pack("<4I", page is None, 0, 0, 0) + (page or bytes(8192))
        output.write(_FRAME.pack(magic, operation, count, len(answers)) + answers)
        output.flush()


if __name__ == "__main__":
    main()
