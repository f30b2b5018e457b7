"""Batches of DataRow messages, which C finds and converts to JSON without a Python object for each row.

The C code is in neon_native/proxy/data_rows.c.
"""

import ctypes
from ctypes import c_bool, c_char, c_char_p, c_int64, c_size_t, c_void_p

from neon_services.ground.libraries import bind_native

AS_STRING, AS_INTEGER, AS_BOOLEAN, AS_FLOAT, AS_JSON, AS_NOTHING, IN_ARRAY = 1, 2, 3, 4, 5, 6, 8
#: Only a batch of a single row is larger.
BATCH_BYTES = 64 * 1024
_library = bind_native(
    data_rows_span=(c_size_t, c_void_p, c_size_t),
    data_rows_to_json=(c_int64, c_void_p, c_size_t, c_char_p, c_bool, c_void_p, c_size_t),
)


def first_batch(messages: memoryview) -> memoryview:
    """Return the whole DataRow messages at the beginning, as many as fit into a batch."""
    if messages[:1] != b"D":
        return messages[:0]
    return messages[: _library().data_rows_span(_address(messages), min(len(messages), BATCH_BYTES))]


def shape_of(kinds: list[int], keys: dict[int, str]) -> bytes:
    """Describe the columns for ``to_json``. A key is the JSON that precedes a column's value; one without a key is left out."""
    first = min(keys, default=0)
    return "".join(
        f"{kind:c}{',' if number > first else ''}{keys[number]}\0" if number in keys else f"{AS_NOTHING:c}\0"
        for number, kind in enumerate(kinds)
    ).encode()


def to_json(batch: bytearray, shape: bytes, *, as_objects: bool, most: int) -> bytearray | None:
    """Return the rows with commas between them, or None if that takes more than ``most`` bytes. Raises ValueError."""
    out = bytearray(len(batch) + min(len(batch), BATCH_BYTES))
    while True:
        length = _library().data_rows_to_json(_address(batch), len(batch), shape, as_objects, _address(out), len(out))
        if length < 0:
            raise ValueError("a row does not match the description of its columns")
        if length > most:
            return None
        if length <= len(out):
            del out[length:]
            if not out.isascii():
                out.decode()  # a session can change its client_encoding, and JSON must be UTF-8
            return out
        out = bytearray(length)


def _address(buffer: bytearray | memoryview) -> object:
    return ctypes.byref(c_char.from_buffer(buffer))
