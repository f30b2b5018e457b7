"""The other side of messages that the product only reads or only writes."""

import json

from neon_services.ground.errors import ProtocolViolation
from neon_services.protocols.interpreted_options import InterpretedProtocol
from neon_services.protocols.pagestream import _BODIES, _HEADERS, V3, Request
from neon_services.protocols.replication_stream import (
    _HOT_STANDBY,
    _INTERPRETED,
    InterpretedWal,
    Keepalive,
    XLogData,
    parse_sender_message,
)
from neon_services.protocols.safekeeper_messages import HotStandbyFeedback


def encode_request(request: Request, version: int) -> bytes:
    """The payload of one CopyData message."""
    lsns = (request.request_lsn, request.not_modified_since)
    identity = (request.reqid, *lsns) if version == V3 else lsns
    return _HEADERS[version].pack(request.tag, *identity) + _BODIES[request.tag].pack(*request.body)


def format_protocol_options(protocol: InterpretedProtocol) -> dict[str, str]:
    """The options that ask for this: the inverse of ``parse_protocol_options``."""
    compression = None if protocol.zstd_level is None else {"zstd": {"level": protocol.zstd_level}}
    args = {"format": protocol.format, "compression": compression}
    shard = protocol.shard
    return {
        "protocol": json.dumps({"type": "interpreted", "args": args}, separators=(",", ":")),
        "shard_count": str(shard.count),
        "shard_number": str(shard.number),
        "shard_stripe_size": str(shard.stripe_size),
    }


def pack_hot_standby_feedback(feedback: HotStandbyFeedback) -> bytes:
    """An 'h' message; the 64-bit transaction ids are split into epoch and id."""
    xmin, catalog_xmin = feedback.xmin, feedback.catalog_xmin
    return _HOT_STANDBY.pack(
        b"h", feedback.ts_us, xmin & 0xFFFF_FFFF, xmin >> 32, catalog_xmin & 0xFFFF_FFFF, catalog_xmin >> 32
    )


def parse_interpreted_message(body: memoryview | bytes) -> InterpretedWal | Keepalive:
    """What a sender of interpreted WAL sent. InterpretedWal keeps a view of ``body``."""
    if bytes(body[:1]) == b"0":
        if len(body) < _INTERPRETED.size:
            raise ProtocolViolation(f"interpreted WAL is truncated at {len(body)} bytes")
        _, streaming_lsn, commit_lsn = _INTERPRETED.unpack_from(body)
        return InterpretedWal(streaming_lsn, commit_lsn, body[_INTERPRETED.size :])
    message = parse_sender_message(body)
    if isinstance(message, XLogData):
        raise ProtocolViolation("vanilla WAL in a stream of interpreted WAL")
    return message
