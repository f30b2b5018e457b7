"""Rows as Postgres sends them, and the answer of ``/sql`` for them."""

import struct

from neon_services.protocols.pgwire import message
from neon_services.proxy.https.sql_answers import encode_answer
from neon_services.proxy.https.sql_session import Column, Result


def data_row(*values):
    cells = (struct.pack("!i", -1) if value is None else struct.pack("!i", len(value)) + value for value in values)
    return message(b"D", struct.pack("!h", len(values)) + b"".join(cells))


def answer(columns, *batches, raw=False, arrays=True):
    result = Result([Column(name, 0, 0, oid, -1, -1) for name, oid in columns], list(map(bytearray, batches)), "SELECT 7")
    return b"".join(encode_answer([result], [arrays], raw=raw, is_batch=False))
